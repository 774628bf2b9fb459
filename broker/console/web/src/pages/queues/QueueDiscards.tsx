import type { Schema } from "~/api/types";
import { Card } from "~/components/Card";
import { Notice } from "~/components/Notice";
import { type Column, countColumn } from "~/components/tables/columns";
import { Table } from "~/components/tables/Table";
import { formatCount, formatTime, printable, UNKNOWN } from "~/lib/format";

type Discards = Schema["QueueDiscards"];

const CAUSES = new Map([
  ["maxlen", "The queue exceeded its length or size limit."],
  ["expired", "Their time to live or the stream's retention ended."],
  ["rejected", "A consumer rejected them, and the queue has no dead letter exchange."],
  ["delivery_limit", "Their delivery failed too often, and the queue has no dead letter exchange."],
  ["queue_full", "The queue was full and refused them."],
  ["duplicate", "Deduplication recognised them."],
  ["purged", "A user purged the queue or discarded them."],
  ["dead_letter_unroutable", "The dead letter exchange routed them to no queue."],
  ["dead_letter_cycle", "As dead letters, they would have returned to a queue in a cycle."],
  ["corrupt", "No reachable node had an intact copy of these dead letters."],
]);

const COLUMNS: Column<Schema["DiscardCount"]>[] = [
  { label: "Reason", cell: ({ reason }) => <code>{printable(reason)}</code> },
  countColumn("Messages", "messages"),
  { label: "Cause", kind: "prose", cell: ({ reason }) => CAUSES.get(reason) },
];

/** The total for the queue's headline figures. It is a lower bound while a node does not report. */
export function discardedTotal(discards: Discards | null | undefined): string {
  const total = discards?.reasons.reduce((sum, { messages }) => sum + messages, 0) ?? 0;
  if (discards?.complete) return formatCount(total);
  return total > 0 ? `≥ ${formatCount(total)}` : UNKNOWN;
}

export function QueueDiscards({ discards }: { discards: Discards | null | undefined }) {
  if (!discards?.reasons.length) return null;
  const { reasons, complete, last_loss_at } = discards;
  const last = last_loss_at ? ` The last loss was at ${formatTime(last_loss_at)}.` : "";
  return (
    <Card
      title="Discarded messages"
      description={`Neither consumed nor dead-lettered. Each node counts since its start.${last}`}
    >
      {!complete && (
        <Notice tone="warning">A node has not reported, so the real numbers may be higher.</Notice>
      )}
      <Table
        label="Discarded messages"
        columns={COLUMNS}
        rows={reasons}
        rowKey={(it) => it.reason}
      />
    </Card>
  );
}
