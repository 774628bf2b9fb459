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

export type ChartRange = (typeof CHART_RANGES)[number];

/** A sample that is missing for less than this time may not be recorded yet, and is no gap. */
const RECORDING_SECONDS = 10;

export function useChartRange(): ChartRange {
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

/** The known samples of a field, by time in seconds. */
export function samplesOf(source: unknown, field: string): Map<number, number> {
  const samples = valueAt(source, `${field}_details.samples`);
  return new Map(
    (Array.isArray(samples) ? samples : []).map((it) => [
      (numberAt(it, "timestamp") ?? 0) / 1000,
      numberAt(it, "sample") ?? 0,
    ]),
  );
}

/** The times of a page's charts in seconds, oldest first. `now` is the node's time, if known. */
export function timeAxis({ age, step }: ChartRange, sampled: number[], now = 0): number[] {
  const latest = Math.max(now - RECORDING_SECONDS, ...sampled);
  const end = Math.floor((latest > 0 ? latest : Date.now() / 1000) / step) * step;
  return Array.from({ length: age / step }, (_, index) => end - age + (index + 1) * step);
}

/** A counter's rate in the step that ends at this time, or null if it is unknown. */
export function rateBefore(samples: Map<number, number>, time: number, step: number) {
  const [from, to] = [samples.get(time - step), samples.get(time)];
  // A node's counters fall when it restarts.
  return from === undefined || to === undefined || to < from ? null : (to - from) / step;
}
