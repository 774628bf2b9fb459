import { Chart, type ChartSpec } from "./Chart";
import { RangeSelect } from "./RangeSelect";

/** The charts of one object, with the choice of their time range. */
export function Charts({ specs, source }: { specs: ChartSpec[]; source: unknown }) {
  return (
    <>
      <div class="row">
        <RangeSelect />
      </div>
      <div class="columns charts">
        {specs.map((spec) => (
          <Chart key={spec.title} spec={spec} source={source} />
        ))}
      </div>
    </>
  );
}
