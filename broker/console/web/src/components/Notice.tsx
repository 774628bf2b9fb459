import { CircleCheckIcon, InfoIcon, OctagonAlertIcon, TriangleAlertIcon } from "lucide-preact";
import type { ComponentChildren } from "preact";
import type { Tone } from "./Badge";

export const TONE_ICONS = {
  neutral: InfoIcon,
  accent: InfoIcon,
  good: CircleCheckIcon,
  warning: TriangleAlertIcon,
  danger: OctagonAlertIcon,
};

interface Props {
  tone?: Tone;
  role?: "alert" | "status";
  children: ComponentChildren;
}

export function Notice({ tone = "neutral", role, children }: Props) {
  const Icon = TONE_ICONS[tone];
  return (
    <div class={`notice ${tone}`} role={role}>
      <Icon />
      <div class="grow">{children}</div>
    </div>
  );
}
