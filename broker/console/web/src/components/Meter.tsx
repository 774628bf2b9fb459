import { formatCount } from "~/lib/format";
import type { Tone } from "./Badge";

interface Props {
  label: string;
  value: number | null | undefined;
  limit: number | null | undefined;
  format?: (value: number) => string;
  /** Overrides the colour, which by default warns as the value nears the limit. */
  tone?: Tone;
}

export function Meter({ label, value, limit, format = formatCount, tone }: Props) {
  if (value == null || !limit) return null;
  const share = Math.min(value / limit, 1);
  const level = share >= 0.95 ? "danger" : share >= 0.8 ? "warning" : "accent";
  return (
    <div class={`meter ${tone ?? level}`}>
      <div class="row spread">
        <span class="muted">{label}</span>
        <span>
          {format(value)} of {format(limit)}
        </span>
      </div>
      <div class="meter-track">
        <div style={{ width: `${share * 100}%` }} />
      </div>
    </div>
  );
}
