import { ChartLineIcon } from "lucide-preact";
import { useMemo } from "preact/hooks";
import { Empty } from "~/components/Empty";
import { levelAt, rateAt } from "~/lib/fields";
import { formatByteRate, formatBytes, formatClock, formatCount, formatRate } from "~/lib/format";
import { Plot, SERIES_STYLES, type TimeAxis } from "./Plot";
import { rateBefore, samplesOf, useChartRange } from "./samples";

const FORMATS = {
  count: formatCount,
  rate: formatRate,
  bytes: formatBytes,
  byteRate: formatByteRate,
};

export interface ChartSpec {
  title: string;
  unit: keyof typeof FORMATS;
  /** The dotted path of each series' field, by label. */
  series: Record<string, string>;
}

interface Props extends TimeAxis {
  spec: ChartSpec;
  source: unknown;
  /** The index of the time under the pointer. */
  hovered?: number;
}

/** A time series chart. Its legend gives the current values, or the values under the pointer, as text. */
export function Chart({ spec: { title, unit, series }, source, hovered, ...axis }: Props) {
  const { times } = axis;
  const { step } = useChartRange();
  const isCounter = unit === "rate" || unit === "byteRate";
  const values = useMemo(
    () =>
      Object.values(series).map((field) => {
        const samples = samplesOf(source, field);
        return times.map((time) =>
          isCounter ? rateBefore(samples, time, step) : (samples.get(time) ?? null),
        );
      }),
    [source, series, isCounter, times, step],
  );
  const current = isCounter ? rateAt : levelAt;
  const hoveredTime = times[hovered ?? -1];
  return (
    <figure class="card chart" aria-label={title}>
      <figcaption class="row spread">
        <h2 class="grow">{title}</h2>
        {hoveredTime && <time class="muted small">{formatClock(hoveredTime * 1000)}</time>}
      </figcaption>
      {values.flat().some((value) => value !== null) ? (
        <Plot {...axis} values={values} bytes={unit.startsWith("byte")} />
      ) : (
        <div class="plot">
          <Empty icon={ChartLineIcon} title="No samples yet" />
        </div>
      )}
      <ul class="row legend">
        {Object.entries(series).map(([label, field], index) => (
          <li key={label}>
            <svg width="16" height="2" aria-hidden="true">
              <path
                d="M0 1h16"
                stroke-width="2"
                stroke={SERIES_STYLES[index]?.colour}
                stroke-dasharray={SERIES_STYLES[index]?.dash.join(" ")}
              />
            </svg>
            <span class="muted">{label}</span>
            <strong>
              {FORMATS[unit](
                hovered === undefined ? current(source, field) : values[index]?.[hovered],
              )}
            </strong>
          </li>
        ))}
      </ul>
    </figure>
  );
}
