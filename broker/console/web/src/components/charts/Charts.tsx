import type { ComponentChildren } from "preact";
import { useMemo, useState } from "preact/hooks";
import { resource } from "~/api/client";
import { useQuery } from "~/api/useQuery";
import { Select } from "~/components/forms/Select";
import { textAt } from "~/lib/fields";
import { setParameters } from "~/state/router";
import { Annotations, colourOf } from "./Annotations";
import { Chart, type ChartSpec } from "./Chart";
import { CHART_RANGES, samplesOf, timeAxis, useChartRange } from "./samples";

interface Props {
  specs: ChartSpec[];
  source: unknown;
  /** The vhost whose policy changes are marked. The default is that of `source`, or else all. */
  vhost?: string;
  /** Cards that follow the charts in their grid. */
  children?: ComponentChildren;
}

/** The charts of a page. They share their time range, their marked events and the pointer. */
export function Charts({ specs, source, vhost = textAt(source, "vhost"), children }: Props) {
  const range = useChartRange();
  const { data } = useQuery(resource("/api/annotations").with({ age: range.age }));
  const [hovered, setHovered] = useState<number>();
  const times = useMemo(() => {
    const fields = specs.flatMap((spec) => Object.values(spec.series));
    const newest = fields.map((field) => Math.max(...samplesOf(source, field).keys()));
    return timeAxis(range, newest, data && data.now / 1000);
  }, [specs, source, range, data]);
  const events = data?.items.filter((it) => !vhost || (it.vhost ?? vhost) === vhost) ?? [];
  const marks = events.map((it) => ({ time: it.timestamp / 1000, colour: colourOf(it) }));
  return (
    <section class="stack tight" aria-label="Charts">
      <div class="row charts-header">
        <Select
          aria-label="Time range"
          options={CHART_RANGES.map(({ id, label }) => [id, label] as const)}
          value={range.id}
          onChange={(next) => setParameters({ range: next })}
        />
        {events.length > 0 && <Annotations items={events} />}
      </div>
      <div class="columns charts">
        {specs.map((spec) => (
          <Chart
            key={spec.title}
            spec={spec}
            source={source}
            times={times}
            marks={marks}
            hovered={hovered}
            onHover={setHovered}
          />
        ))}
        {children}
      </div>
    </section>
  );
}
