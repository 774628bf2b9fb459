import type { Schema } from "~/api/types";
import { Badges } from "~/components/Badge";
import { Card } from "~/components/Card";
import { ObjectLink } from "~/components/ObjectLink";
import { Pairs } from "~/components/Pairs";
import { StateBadge } from "~/components/StateBadge";
import { type Column, countColumn, textColumn } from "~/components/tables/columns";
import { LocalTable } from "~/components/tables/LocalTable";
import { keyOf, textAt } from "~/lib/fields";
import { formatDuration } from "~/lib/format";

const channelOf = (consumer: Schema["Consumer"]) => textAt(consumer.channel_details, "name");

const COLUMNS: Column<Schema["Consumer"]>[] = [
  textColumn("Consumer tag", "consumer_tag"),
  {
    label: "Queue",
    cell: ({ queue }) => (
      <ObjectLink kind="queue" vhost={textAt(queue, "vhost")} name={textAt(queue, "name")} />
    ),
  },
  {
    label: "Channel",
    cell: (row) => (
      <ObjectLink
        kind="channel"
        name={channelOf(row)}
        label={channelOf(row).replace(/ -> \S+/, "")}
      />
    ),
  },
  {
    label: "Mode",
    cell: (row) => (
      <Badges
        labels={[row.ack_required ? "manual ack" : "auto ack", row.exclusive && "exclusive"]}
      />
    ),
  },
  countColumn("Prefetch", "prefetch_count"),
  countColumn("Timeout", "consumer_timeout", (millis) =>
    millis ? formatDuration(millis) : "None",
  ),
  { label: "Arguments", cell: (row) => <Pairs table={row.arguments} /> },
  { label: "State", cell: (row) => <StateBadge state={row.activity_status} /> },
];

export function ConsumersCard({ consumers }: { consumers: Schema["Consumer"][] }) {
  return (
    <Card title="Consumers">
      <LocalTable
        label="Consumers"
        columns={COLUMNS}
        rows={consumers}
        rowKey={(row) => keyOf(channelOf(row), row.consumer_tag)}
      />
    </Card>
  );
}
