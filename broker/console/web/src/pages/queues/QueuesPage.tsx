import { PlusIcon } from "lucide-preact";
import { resource } from "~/api/client";
import type { Schema } from "~/api/types";
import { Button } from "~/components/Button";
import { ObjectLink } from "~/components/ObjectLink";
import { Page } from "~/components/Page";
import {
  type Column,
  countColumn,
  optional,
  rateColumn,
  textColumn,
  wideOnly,
} from "~/components/tables/columns";
import { PagedList } from "~/components/tables/PagedList";
import { formatBytes } from "~/lib/format";
import { useVhost } from "~/state/vhosts";
import { AddQueueDialog } from "./AddQueueDialog";
import { DeleteQueuesDialog } from "./DeleteQueuesDialog";
import { PurgeQueuesDialog } from "./PurgeQueuesDialog";
import { QueueFeatures } from "./QueueFeatures";
import { QueueState } from "./QueueState";

const COLUMNS: Column<Schema["Queue"]>[] = [
  {
    label: "Name",
    sort: "name",
    cell: (queue) => (
      <>
        <ObjectLink kind="queue" vhost={queue.vhost} name={queue.name} />
        <div class="narrow-only">
          <QueueState queue={queue} />
        </div>
      </>
    ),
  },
  // The state follows the name, because long names push the last columns out of view.
  { label: "State", sort: "state", wideOnly: true, cell: (queue) => <QueueState queue={queue} /> },
  wideOnly(textColumn("Vhost", "vhost")),
  { label: "Type", sort: "type", wideOnly: true, cell: (queue) => <QueueFeatures queue={queue} /> },
  countColumn("Ready", "messages_ready"),
  countColumn("Unacked", "messages_unacknowledged"),
  wideOnly(countColumn("Size", "message_bytes", formatBytes)),
  countColumn("Consumers", "consumers"),
  rateColumn("In", "message_stats.publish"),
  rateColumn("Out", "message_stats.deliver_get"),
  wideOnly(rateColumn("Acked", "message_stats.ack")),
  optional(rateColumn("Redelivered", "message_stats.redeliver")),
  optional(countColumn("Total", "messages")),
  optional(countColumn("Delayed", "messages_delayed")),
  optional(countColumn("Memory", "memory", formatBytes)),
  optional(textColumn("Policy", "policy")),
  optional(textColumn("Node", "node")),
];

export function QueuesPage() {
  const vhost = useVhost();
  return (
    <Page
      title="Queues"
      actions={
        <Button primary icon={PlusIcon} opens={<AddQueueDialog />}>
          Add queue
        </Button>
      }
    >
      <PagedList<Schema["Queue"]>
        noun="queue"
        source={vhost ? resource("/api/queues/{vhost}", vhost) : resource("/api/queues")}
        columns={COLUMNS}
        emptyHint="Queues appear here when a client declares them or you add one."
        bulkActions={(queues) => (
          <>
            <Button danger opens={<PurgeQueuesDialog queues={queues} />}>
              Purge
            </Button>
            <Button danger opens={<DeleteQueuesDialog queues={queues} />}>
              Delete
            </Button>
          </>
        )}
      />
    </Page>
  );
}
