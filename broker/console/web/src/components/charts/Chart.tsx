import { ChartLineIcon } from "lucide-preact";
import { useMemo, useState } from "preact/hooks";
import { Empty } from "~/components/Empty";
import { numberAt, rateAt } from "~/lib/fields";
import { formatByteRate, formatBytes, formatClock, formatCount, formatRate } from "~/lib/format";
import { Plot, SERIES_STYLES } from "./Plot";
import { RangeSelect } from "./RangeSelect";
import { pointsOf } from "./samples";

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

/** A time series chart. Its legend gives the current values, or the values under the pointer, as text. */
export function Chart({
  spec: { title, unit, series },
  source,
}: {
  spec: ChartSpec;
  source: unknown;
}) {
  const [hovered, setHovered] = useState<number>();
  const isCounter = unit === "rate" || unit === "byteRate";
  const { times, values } = useMemo(() => {
    const points = Object.values(series).map((field) => pointsOf(source, field, isCounter));
    const times = [...new Set(points.flatMap((it) => [...it.keys()]))].sort((a, b) => a - b);
    return { times, values: points.map((it) => times.map((time) => it.get(time) ?? null)) };
  }, [source, series, isCounter]);
  const current = isCounter ? rateAt : numberAt;
  const hoveredTime = times[hovered ?? -1];
  return (
    <figure class="card chart">
      <figcaption class="row spread">
        <h2 class="grow">{title}</h2>
        {hoveredTime && <span class="muted small">{formatClock(hoveredTime * 1000)}</span>}
        <RangeSelect />
      </figcaption>
      {times.length > 0 ? (
        <Plot times={times} values={values} bytes={unit.startsWith("byte")} onHover={setHovered} />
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
