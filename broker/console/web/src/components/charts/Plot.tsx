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

interface Props {
  times: number[];
  values: (number | null)[][];
  bytes: boolean;
  onHover(index: number | undefined): void;
}

function axes(dark: boolean, bytes: boolean): uPlot.Axis[] {
  const common = {
    stroke: dark ? "#9ba5b4" : "#596373",
    font: "11px Inter, system-ui, sans-serif",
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
export function Plot({ times, values, bytes, onHover }: Props) {
  const container = useRef<HTMLDivElement>(null);
  const [plot, setPlot] = useState<uPlot>();
  const dark = useStore(theme) === "dark";
  const count = values.length;

  useLayoutEffect(() => {
    const element = container.current;
    if (!element) return;
    const size = () => ({ width: element.clientWidth, height: element.clientHeight });
    const series = SERIES_STYLES.slice(0, count).map(({ colour, dash }, index) => ({
      stroke: colour,
      width: 1.5,
      dash: dash.map((length) => length * devicePixelRatio),
      fill: index === 0 ? `${colour}1c` : undefined,
      points: { show: false },
    }));
    const options: uPlot.Options = {
      ...size(),
      series: [{}, ...series],
      axes: axes(dark, bytes),
      legend: { show: false },
      padding: [10, 26, 0, 0],
      cursor: { y: false, drag: { x: false } },
      scales: { y: { range: (_plot, _min, max) => [0, Math.max(max * 1.1, 4)] } },
      hooks: { setCursor: [({ cursor }) => onHover(cursor.idx ?? undefined)] },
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
