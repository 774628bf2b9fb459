import { resource } from "~/api/client";
import type { Schema } from "~/api/types";
import { Badges } from "~/components/Badge";
import { ObjectLink } from "~/components/ObjectLink";
import { Page } from "~/components/Page";
import {
  type Column,
  countColumn,
  optional,
  rateColumn,
  stateColumn,
  textColumn,
  wideOnly,
} from "~/components/tables/columns";
import { PagedList } from "~/components/tables/PagedList";
import { hasRole } from "~/state/session";
import { useVhost } from "~/state/vhosts";

export const CHANNEL_COLUMNS: Column<Schema["Channel"]>[] = [
  {
    label: "Channel",
    sort: "name",
    cell: ({ name }) => (
      <ObjectLink kind="channel" name={name} label={name.replace(/ -> \S+/, "")} />
    ),
  },
  wideOnly(textColumn("User", "user")),
  wideOnly(textColumn("Vhost", "vhost")),
  {
    label: "Mode",
    wideOnly: true,
    cell: (row) => (
      <Badges labels={[row.confirm && "confirm", row.transactional && "transactional"]} />
    ),
  },
  countColumn("Prefetch", "prefetch_count"),
  countColumn("Unacked", "messages_unacknowledged"),
  countColumn("Unconfirmed", "messages_unconfirmed"),
  rateColumn("Published", "message_stats.publish"),
  rateColumn("Delivered", "message_stats.deliver_get"),
  wideOnly(rateColumn("Acked", "message_stats.ack")),
  stateColumn,
];

const LIST_COLUMNS: Column<Schema["Channel"]>[] = [
  ...CHANNEL_COLUMNS,
  optional(countColumn("Consumers", "consumer_count")),
  optional(rateColumn("Confirmed", "message_stats.confirm")),
  optional(rateColumn("Unroutable", "message_stats.drop_unroutable")),
  optional(rateColumn("Redelivered", "message_stats.redeliver")),
  optional(textColumn("Node", "node")),
];

export function ChannelsPage() {
  const vhost = useVhost();
  return (
    <Page
      title="Channels"
      description={
        !hasRole("monitoring") && "Without the monitoring tag you see only your own channels."
      }
    >
      <PagedList<Schema["Channel"]>
        noun="channel"
        source={vhost ? resource("/api/vhosts/{vhost}/channels", vhost) : resource("/api/channels")}
        columns={LIST_COLUMNS}
        emptyHint="Channels appear here when a connected client opens them."
      />
    </Page>
  );
}
