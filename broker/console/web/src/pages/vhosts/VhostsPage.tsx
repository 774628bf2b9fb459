import { PlusIcon } from "lucide-preact";
import { resource } from "~/api/client";
import type { Schema } from "~/api/types";
import { Badges } from "~/components/Badge";
import { Button } from "~/components/Button";
import { ObjectLink } from "~/components/ObjectLink";
import { Page } from "~/components/Page";
import {
  type Column,
  countColumn,
  rateColumn,
  textColumn,
  wideOnly,
} from "~/components/tables/columns";
import { PagedList } from "~/components/tables/PagedList";
import { VhostDialog } from "./VhostDialog";

const COLUMNS: Column<Schema["Vhost"]>[] = [
  { label: "Name", sort: "name", cell: ({ name }) => <ObjectLink kind="vhost" name={name} /> },
  wideOnly(textColumn("Description", "description")),
  { label: "Tags", wideOnly: true, cell: (vhost) => <Badges labels={vhost.tags} /> },
  wideOnly(textColumn("Default queue type", "default_queue_type")),
  countColumn("Ready", "messages_ready"),
  countColumn("Unacked", "messages_unacknowledged"),
  rateColumn("Published", "message_stats.publish"),
  rateColumn("Delivered", "message_stats.deliver_get"),
];

export function VhostsPage() {
  return (
    <Page
      title="Virtual hosts"
      actions={
        <Button primary icon={PlusIcon} opens={<VhostDialog />}>
          Add vhost
        </Button>
      }
    >
      <PagedList<Schema["Vhost"]>
        noun="vhost"
        source={resource("/api/vhosts")}
        columns={COLUMNS}
        emptyHint="Add a vhost so that clients can connect."
      />
    </Page>
  );
}
