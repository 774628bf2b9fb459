import type { Schema } from "~/api/types";
import { Card } from "~/components/Card";
import { Empty } from "~/components/Empty";
import { Name } from "~/components/Name";
import { Notice } from "~/components/Notice";
import type { Column } from "~/components/tables/columns";
import { Table } from "~/components/tables/Table";
import { formatCount, formatValue, plural, printable, quoted } from "~/lib/format";
import { decodeName } from "~/lib/names";

type Preview = Schema["PolicyPreview"];
type Queue = Schema["PreviewedQueue"];

const nameOf = (queue: Queue) => (queue.name_encoded ? decodeName(queue.name_encoded) : queue.name);
const sentences = (parts: unknown[]) => parts.filter(Boolean).join(" ");
const messages = (count: number, estimated: boolean) =>
  `${estimated ? "about " : ""}${plural(count, "message")}`;

/** States what the change deletes or may delete. It is empty if the change deletes nothing. */
export function lossOf(preview: Preview): string {
  const { dropped, expiring_queues, expiring_messages, unknown_queues, unchecked } = preview;
  return sentences([
    dropped && `This permanently deletes ${messages(dropped, preview.estimated)}.`,
    expiring_queues &&
      `Unless a client uses them in time, this deletes ${plural(expiring_queues, "queue")} with ${plural(expiring_messages, "message")}.`,
    unknown_queues &&
      `The loss is unknown for ${plural(unknown_queues, "queue")} whose length or dead letters could not be checked.`,
    unchecked &&
      `The preview reached its time limit before it had checked ${formatCount(unchecked)} queues and exchanges.`,
  ]);
}

/** A busy queue grows between any two previews, so an accepted loss covers this much more. */
const TOLERATED_GROWTH = 1.25;
const LOSSES = [
  "dropped",
  "expiring_queues",
  "expiring_messages",
  "unknown_queues",
  "unchecked",
] as const;

/** Whether the loss is now so much larger than in the shown preview that it needs a new consent. */
export const hasOutgrown = (current: Preview, shown: Preview) =>
  LOSSES.some((field) => current[field] > shown[field] * TOLERATED_GROWTH);

export const OUTGROWN = "Nothing was changed, because the loss has grown. Check the new preview.";

function scopeOf({ applies, exchanges, overridden, released, unsuited }: Preview): string {
  const objects = `${plural(applies, "queue")}${exchanges ? ` and ${plural(exchanges, "exchange")}` : ""}`;
  return sentences([
    (applies || exchanges || !released) && `The policy will apply to ${objects}.`,
    unsuited &&
      `${plural(unsuited, "matching queue")} would ignore it, because of a key for another queue type.`,
    overridden && `Another policy has precedence for ${plural(overridden, "queue")}.`,
    released && `The policy will no longer apply to ${plural(released, "queue")}.`,
  ]);
}

function removalColumn(label: string, field: "dropped" | "dead_lettered"): Column<Queue> {
  function cell(queue: Queue) {
    const count = queue[field];
    if (count === 0) return <span class="muted">0</span>;
    const text =
      count == null ? "unknown" : `${queue.estimated ? "about " : ""}${formatCount(count)}`;
    return <strong class={field === "dropped" ? "loss" : undefined}>{text}</strong>;
  }
  return { label, kind: "number", cell };
}

function Changes({ queue }: { queue: Queue }) {
  const { policy_before: before, policy_after: after, relation, settings } = queue;
  const shown = (value: unknown) => (value == null ? "unset" : printable(formatValue(value), 100));
  const policy = sentences([
    before != null && before !== after && `Loses the policy ${quoted(before)}.`,
    relation !== "applies" && after != null && `The policy ${quoted(after)} applies.`,
  ]);
  return (
    <>
      {policy && <p>{policy}</p>}
      {settings.length === 0 && <p class="muted">No setting changes.</p>}
      <ul class="pairs">
        {settings.map(({ key, before, after }) => (
          <li key={key}>
            <code>
              <span class="muted">{printable(key)}:</span> {shown(before)} → {shown(after)}
            </code>
          </li>
        ))}
      </ul>
    </>
  );
}

const COLUMNS: Column<Queue>[] = [
  { label: "Queue", cell: (queue) => <Name>{nameOf(queue)}</Name> },
  removalColumn("Dropped", "dropped"),
  removalColumn("Dead-lettered", "dead_lettered"),
  { label: "Ready now", kind: "number", cell: (queue) => formatCount(queue.messages_ready) },
  { label: "Changes", kind: "prose", cell: (queue) => <Changes queue={queue} /> },
];

/** Each distinct warning once, with the listed queues that have it. */
function Warnings({ preview }: { preview: Preview }) {
  const groups = new Map<string, string[]>();
  for (const queue of preview.queues) {
    for (const { text } of queue.warnings)
      groups.set(text, [...(groups.get(text) ?? []), nameOf(queue)]);
  }
  if (preview.exchanges_losing_alternate > 0) {
    const text = `Unroutable messages are dropped, because the alternate exchange is removed from ${plural(preview.exchanges_losing_alternate, "exchange")}.`;
    groups.set(text, preview.losing_alternate);
  }
  if (groups.size === 0) return null;
  return (
    <Notice tone="warning">
      <ul class="stack tight">
        {[...groups].map(([text, names]) => (
          <li key={text}>
            <strong>
              {names.slice(0, 3).map(quoted).join(", ")}
              {names.length > 3 && ` and ${formatCount(names.length - 3)} more`}:
            </strong>{" "}
            {printable(text, 1000)}
          </li>
        ))}
      </ul>
    </Notice>
  );
}

/** The effect of a policy change. */
export function PolicyPreview({ preview }: { preview: Preview }) {
  const { applies, overridden, released, dead_lettered, estimated, queues } = preview;
  const unlisted = applies + overridden + released - queues.length;
  const loss = lossOf(preview);
  return (
    <>
      <p role="status">
        {sentences([
          scopeOf(preview),
          dead_lettered && `The change dead-letters ${messages(dead_lettered, estimated)}.`,
          !loss && !dead_lettered && "No message is removed immediately.",
        ])}
      </p>
      <Warnings preview={preview} />
      <Card>
        <Table
          label="Affected queues"
          columns={COLUMNS}
          rows={queues}
          rowKey={nameOf}
          empty={<Empty title="No existing queue is affected" />}
        />
        {unlisted > 0 && (
          <p class="card-footer">
            The largest losses are listed first. The totals also cover{" "}
            {plural(unlisted, "unlisted queue")}.
          </p>
        )}
      </Card>
    </>
  );
}
