import { type ComponentChildren, Fragment } from "preact";
import { Name } from "./Name";

/** Labelled values. Entries without a value are omitted. */
export function Facts({ items }: { items: Record<string, ComponentChildren> }) {
  const entries = Object.entries(items).filter(([, value]) => value || value === 0);
  return (
    <dl class="facts">
      {entries.map(([label, value]) => (
        <Fragment key={label}>
          <dt>{label}</dt>
          <dd>{typeof value === "string" ? <Name>{value}</Name> : value}</dd>
        </Fragment>
      ))}
    </dl>
  );
}
