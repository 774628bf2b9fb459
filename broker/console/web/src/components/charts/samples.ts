// Converts the API's samples into chart data.

import { numberAt, valueAt } from "~/lib/fields";
import { useParameter } from "~/state/router";

export const CHART_RANGES = [
  { id: "1m", label: "Last minute", age: 60, step: 5 },
  { id: "10m", label: "Last 10 minutes", age: 600, step: 5 },
  { id: "1h", label: "Last hour", age: 3600, step: 60 },
  { id: "8h", label: "Last 8 hours", age: 28_800, step: 300 },
  { id: "1d", label: "Last day", age: 86_400, step: 600 },
] as const;

export function useChartRange() {
  const id = useParameter("range");
  return CHART_RANGES.find((range) => range.id === id) ?? CHART_RANGES[1];
}

/** The query options that request samples for the selected time range. */
export function useSampleOptions(
  ...groups: ("lengths" | "msg_rates" | "data_rates" | "node_stats")[]
): Record<string, number> {
  const { age, step } = useChartRange();
  return Object.fromEntries(
    groups.flatMap((group) => [
      [`${group}_age`, age],
      [`${group}_incr`, step],
    ]),
  );
}

/** The values of a field by time in seconds. The samples of a counter are converted to rates. */
export function pointsOf(source: unknown, field: string, isCounter: boolean): Map<number, number> {
  const samples = valueAt(source, `${field}_details.samples`);
  const points = new Map<number, number>();
  let previous: { time: number; value: number } | undefined;
  // The newest sample holds the present value under an earlier time, which would inflate a rate.
  const usable = Array.isArray(samples) ? samples.slice(isCounter ? 1 : 0) : [];
  for (const sample of usable.reverse()) {
    const time = (numberAt(sample, "timestamp") ?? 0) / 1000;
    const value = numberAt(sample, "sample") ?? 0;
    if (!isCounter) {
      points.set(time, value);
    } else if (previous && value >= previous.value) {
      // A counter falls when a node restarts. The rate of that interval is unknown.
      points.set(time, (value - previous.value) / (time - previous.time));
    }
    previous = { time, value };
  }
  return points;
}
