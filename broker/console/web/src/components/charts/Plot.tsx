import { useLayoutEffect, useRef, useState } from "preact/hooks";
import uPlot from "uplot";
import { formatBytes, formatClock, formatCompact } from "~/lib/format";
import { theme } from "~/state/preferences";
import { useStore } from "~/state/store";

/** Series differ in dash pattern as well as colour. The colours suit both themes. */
export const SERIES_STYLES = [
  { colour: "#12a08f", dash: [] },
  { colour: "#6479f0", dash: [7, 3] },
  { colour: "#cc7d0a", dash: [2, 3] },
  { colour: "#d9548c", dash: [8, 3, 2, 3] },
  { colour: "#8590a2", dash: [4, 4] },
];

const BYTE_STEPS = Array.from({ length: 50 }, (_, power) => 2 ** power);

/** The part of a chart that all charts of a page share. Times are in seconds. */
export interface TimeAxis {
  times: number[];
  marks: { time: number; colour: string }[];
  onHover(index: number | undefined): void;
}

interface Props extends TimeAxis {
  /** Null is an unknown value. */
  values: (number | null)[][];
  bytes: boolean;
}

/** Shades the periods in which no series is known, so that they cannot be mistaken for 0. */
function drawGaps(plot: uPlot, dark: boolean): void {
  const { ctx, bbox, data } = plot;
  const [times = [], ...series] = data;
  const x = (index: number) =>
    plot.valToPos(times[Math.max(0, Math.min(index, times.length - 1))] ?? 0, "x", true);
  const isUnknown = (index: number) => series.every((values) => values[index] === null);
  ctx.save();
  ctx.fillStyle = dark ? "#9ba5b41c" : "#59637317";
  for (let first = 0; first < times.length; first++) {
    if (!isUnknown(first) || isUnknown(first - 1)) continue;
    let end = first;
    while (isUnknown(end)) end++;
    ctx.fillRect(x(first - 1), bbox.top, x(end) - x(first - 1), bbox.height);
  }
  ctx.restore();
}

function drawMarks(plot: uPlot, marks: TimeAxis["marks"]): void {
  const { ctx, bbox } = plot;
  const size = 4 * uPlot.pxRatio;
  ctx.save();
  ctx.lineWidth = uPlot.pxRatio;
  ctx.setLineDash([size, size]);
  for (const { time, colour } of marks) {
    // An event can be newer than the last sample.
    const x = Math.round(Math.min(plot.valToPos(time, "x", true), bbox.left + bbox.width));
    if (x < bbox.left) continue;
    ctx.strokeStyle = colour;
    ctx.fillStyle = colour;
    ctx.stroke(new Path2D(`M${x} ${bbox.top}v${bbox.height}`));
    ctx.fill(new Path2D(`M${x} ${bbox.top}l${size} ${-2 * size}h${-2 * size}z`));
  }
  ctx.restore();
}

/** The samples between two gaps, which a line alone would not show. */
function isolated({ data }: uPlot, series: number): number[] {
  const values = Array.from(data[series] ?? []);
  const isKnown = (index: number) => values[index] != null;
  return [...values.keys()].filter((it) => isKnown(it) && !isKnown(it - 1) && !isKnown(it + 1));
}

function axes(dark: boolean, bytes: boolean): uPlot.Axis[] {
  const common = {
    stroke: dark ? "#9ba5b4" : "#596373",
    font: "11px system-ui, sans-serif",
    ticks: { show: false },
  };
  return [
    {
      ...common,
      size: 24,
      space: 80,
      grid: { show: false },
      values: (_plot, ticks, _axis, _space, step) =>
        ticks.map((tick) => formatClock(tick * 1000).slice(0, step < 60 ? 8 : 5)),
    },
    {
      ...common,
      ...(bytes && { incrs: BYTE_STEPS }),
      size: bytes ? 64 : 44,
      grid: { stroke: dark ? "#242a34" : "#edf0f3", width: 1 },
      values: (_plot, ticks) => ticks.map(bytes ? formatBytes : formatCompact),
    },
  ];
}

/** The canvas of a chart. */
export function Plot({ times, marks, values, bytes, onHover }: Props) {
  const container = useRef<HTMLDivElement>(null);
  const [plot, setPlot] = useState<uPlot>();
  const dark = useStore(theme) === "dark";
  const count = values.length;
  const currentMarks = useRef(marks);
  currentMarks.current = marks;

  useLayoutEffect(() => {
    const element = container.current;
    if (!element) return;
    const size = () => ({ width: element.clientWidth, height: element.clientHeight });
    const series = SERIES_STYLES.slice(0, count).map(({ colour, dash }, index) => ({
      stroke: colour,
      width: 1.5,
      dash: dash.map((length) => length * devicePixelRatio),
      fill: index === 0 ? `${colour}1c` : undefined,
      points: { show: true, size: 4, fill: colour, filter: isolated },
    }));
    const options: uPlot.Options = {
      ...size(),
      series: [{}, ...series],
      axes: axes(dark, bytes),
      legend: { show: false },
      padding: [10, 26, 0, 0],
      cursor: { y: false, drag: { x: false }, sync: { key: "charts" } },
      scales: { y: { range: (_plot, _min, max) => [0, Math.max(max * 1.1, 4)] } },
      hooks: {
        drawClear: [(drawn) => drawGaps(drawn, dark)],
        draw: [(drawn) => drawMarks(drawn, currentMarks.current)],
        setCursor: [({ cursor }) => onHover(cursor.idx ?? undefined)],
      },
    };
    const created = new uPlot(options, undefined, element);
    const observer = new ResizeObserver(() => created.setSize(size()));
    observer.observe(element);
    setPlot(created);
    return () => {
      observer.disconnect();
      created.destroy();
    };
  }, [dark, bytes, count, onHover]);

  useLayoutEffect(() => plot?.setData([times, ...values]), [plot, times, values]);
  return <div class="plot" ref={container} aria-hidden="true" />;
}
