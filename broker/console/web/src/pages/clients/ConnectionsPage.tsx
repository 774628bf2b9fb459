import { resource } from "~/api/client";
import type { Schema } from "~/api/types";
import { Badges } from "~/components/Badge";
import { Button } from "~/components/Button";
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
import { textAt } from "~/lib/fields";
import { formatByteRate, formatTime } from "~/lib/format";
import { hasRole } from "~/state/session";
import { useVhost } from "~/state/vhosts";
import { CloseConnectionsDialog } from "./CloseConnectionsDialog";
import { NamedConnections } from "./NamedConnections";

const COLUMNS: Column<Schema["Connection"]>[] = [
  {
    label: "Connection",
    sort: "name",
    cell: (row) => (
      <>
        <ObjectLink kind="connection" name={row.name} label={row.user_provided_name} />
        {row.user_provided_name && (
          <div class="muted small">
            {row.peer_host}:{row.peer_port}
          </div>
        )}
      </>
    ),
  },
  textColumn("User", "user"),
  wideOnly(textColumn("Vhost", "vhost")),
  wideOnly(textColumn("Node", "node")),
  {
    label: "Client",
    wideOnly: true,
    cell: (row) => (
      <Badges
        labels={[
          row.protocol === "AMQP 0-9-1" ? textAt(row.client_properties, "product") : row.protocol,
          row.ssl && "TLS",
        ]}
      />
    ),
  },
  countColumn("Channels", "channels"),
  rateColumn("Received", "recv_oct", formatByteRate),
  rateColumn("Sent", "send_oct", formatByteRate),
  optional(countColumn("Connected", "connected_at", formatTime)),
  optional(countColumn("Heartbeat (s)", "timeout")),
  optional(textColumn("Protocol", "protocol")),
  optional(textColumn("Authentication", "auth_mechanism")),
  optional(textColumn("TLS version", "ssl_protocol")),
  stateColumn,
];

export function ConnectionsPage() {
  const vhost = useVhost();
  return (
    <Page
      title="Connections"
      description={
        !hasRole("monitoring") && "Without the monitoring tag you see only your own connections."
      }
    >
      <PagedList<Schema["Connection"]>
        noun="connection"
        source={
          vhost ? resource("/api/vhosts/{vhost}/connections", vhost) : resource("/api/connections")
        }
        columns={COLUMNS}
        emptyHint="Clients appear here when they connect."
        search={{ field: "address", others: (text) => <NamedConnections text={text} /> }}
        bulkActions={(rows) => (
          <Button danger opens={<CloseConnectionsDialog connections={rows} />}>
            Disconnect
          </Button>
        )}
      />
    </Page>
  );
}
