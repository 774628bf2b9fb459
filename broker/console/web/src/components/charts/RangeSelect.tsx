import { Select } from "~/components/forms/Select";
import { setParameters } from "~/state/router";
import { CHART_RANGES, useChartRange } from "./samples";

export function RangeSelect() {
  return (
    <Select
      aria-label="Time range"
      options={CHART_RANGES.map(({ id, label }) => [id, label] as const)}
      value={useChartRange().id}
      onChange={(range) => setParameters({ range })}
    />
  );
}
