import { useState } from "preact/hooks";
import type { Schema } from "~/api/types";
import { Name } from "~/components/Name";
import { formatClock } from "~/lib/format";

type Annotation = Schema["Annotation"];

const SHOWN_AT_FIRST = 4;

/** The colours of the lines on a chart. They suit both themes. */
const [DOWN, UP, POLICY] = ["#e5484d", "#3d9a50", "#9b6be0"];

const KINDS: Record<Annotation["kind"], [before: string, after: string, colour: string]> = {
  "node-down": ["", "became unreachable", DOWN],
  "node-up": ["", "is reachable again", UP],
  "node-restarted": ["", "restarted", UP],
  "policy-set": ["Policy", "was set", POLICY],
  "policy-deleted": ["Policy", "was deleted", POLICY],
  "operator-policy-set": ["Operator policy", "was set", POLICY],
  "operator-policy-deleted": ["Operator policy", "was deleted", POLICY],
};

export const colourOf = ({ kind }: Annotation) => KINDS[kind][2];

/** Explains the vertical lines of the charts, in their order. */
export function Annotations({ items }: { items: Annotation[] }) {
  const [expanded, setExpanded] = useState(false);
  const hidden = expanded ? 0 : Math.max(0, items.length - SHOWN_AT_FIRST);
  return (
    <ul class="row annotations" aria-label="Events">
      {hidden > 0 && (
        <li>
          <button type="button" class="plain-button" onClick={() => setExpanded(true)}>
            Show {hidden} earlier
          </button>
        </li>
      )}
      {items.slice(hidden).map((item) => {
        const [before, after, colour] = KINDS[item.kind];
        return (
          <li>
            <svg width="8" height="8" aria-hidden="true">
              <path d="M0 0h8L4 8z" fill={colour} />
            </svg>{" "}
            <span class="muted">{formatClock(item.timestamp)}</span> {before}{" "}
            <Name>{item.name}</Name> {after}
          </li>
        );
      })}
    </ul>
  );
}
