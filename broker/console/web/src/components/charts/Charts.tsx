import { Chart, type ChartSpec } from "./Chart";

/** The charts of one object. */
export function Charts({ specs, source }: { specs: ChartSpec[]; source: unknown }) {
  return (
    <div class="columns charts">
      {specs.map((spec) => (
        <Chart key={spec.title} spec={spec} source={source} />
      ))}
    </div>
  );
}
