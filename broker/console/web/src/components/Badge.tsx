import type { ComponentChildren } from "preact";
import { printable } from "~/lib/format";

export type Tone = "neutral" | "accent" | "good" | "warning" | "danger";

interface Props {
  tone?: Tone;
  /** Marks the badge as a state. */
  dot?: boolean;
  children: ComponentChildren;
}

export function Badge({ tone = "neutral", dot, children }: Props) {
  return <span class={dot ? `badge dot ${tone}` : `badge ${tone}`}>{children}</span>;
}

/** One badge per label. Entries that are not text are skipped, which allows `condition && "label"`. */
export function Badges({ labels }: { labels: unknown[] }) {
  const texts = labels.filter((label) => typeof label === "string").filter(Boolean);
  return (
    <span class="badges">
      {texts.map((text) => (
        <Badge key={text}>{printable(text, 40)}</Badge>
      ))}
    </span>
  );
}
