import type { Schema } from "~/api/types";
import { Card } from "~/components/Card";
import { type Column, countColumn, textColumn } from "~/components/tables/columns";
import { Table } from "~/components/tables/Table";
import { keyOf } from "~/lib/fields";

const COLUMNS: Column<Schema["Queue"]>[] = [
  textColumn("Queue", "name"),
  textColumn("Vhost", "vhost"),
  countColumn("Messages", "messages"),
  countColumn("Consumers", "consumers"),
];

/** The sum of a figure, or undefined if it is unknown for any of the queues. */
export function sumOf(
  queues: Schema["Queue"][],
  field: "messages" | "messages_ready" | "consumers",
) {
  if (queues.some((queue) => queue[field] == null)) return undefined;
  return queues.reduce((sum, queue) => sum + (queue[field] ?? 0), 0);
}

export function AffectedQueues({ queues }: { queues: Schema["Queue"][] }) {
  return (
    <Card>
      <Table
        label="Affected queues"
        columns={COLUMNS}
        rows={queues}
        rowKey={(row) => keyOf(row.vhost, row.name)}
      />
    </Card>
  );
}
