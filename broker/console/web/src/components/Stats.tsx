import type { ComponentChildren } from "preact";

/** The headline figures of a page, by label. */
export function Stats({ items }: { items: Record<string, ComponentChildren> }) {
  const entries = Object.entries(items).filter(([, value]) => value);
  return (
    <dl class="card stats">
      {entries.map(([label, value]) => (
        <div key={label}>
          <dt>{label}</dt>
          <dd>{value}</dd>
        </div>
      ))}
    </dl>
  );
}
