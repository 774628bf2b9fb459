import { resource } from "~/api/client";
import { itemsOf } from "~/api/types";
import { useQuery } from "~/api/useQuery";
import { Button } from "~/components/Button";
import { Card } from "~/components/Card";
import { Charts } from "~/components/charts/Charts";
import { useSampleOptions } from "~/components/charts/samples";
import { NETWORK_CHART } from "~/components/charts/specs";
import { Facts } from "~/components/Facts";
import { Loaded } from "~/components/Loaded";
import { ObjectLink } from "~/components/ObjectLink";
import { Page } from "~/components/Page";
import { Pairs } from "~/components/Pairs";
import { StateBadge } from "~/components/StateBadge";
import { LocalTable } from "~/components/tables/LocalTable";
import { formatBytes, formatCount, formatTime } from "~/lib/format";
import { DeviceButton } from "~/pages/devices/parts";
import { CHANNEL_COLUMNS } from "./ChannelsPage";
import { CloseConnectionsDialog } from "./CloseConnectionsDialog";
import { LinksCard } from "./LinksCard";

export function ConnectionPage({ name }: { name: string }) {
  const query = useQuery(
    resource("/api/connections/{name}", name).with(useSampleOptions("data_rates")),
  );
  const channels = useQuery(resource("/api/connections/{name}/channels", name));
  const { data } = query;
  const clientId = data?.protocol.includes("MQTT") && data.user_provided_name;
  return (
    <Page
      title={data?.user_provided_name || name}
      description={data?.user_provided_name && name}
      parent={["Connections", "connections"]}
      badges={data && <StateBadge state={data.state} />}
      actions={
        data && (
          <>
            {clientId && <DeviceButton vhost={data.vhost} client_id={clientId} />}
            <Button danger opens={<CloseConnectionsDialog connections={[data]} />}>
              Disconnect
            </Button>
          </>
        )
      }
    >
      <Loaded query={query}>
        {(connection) => (
          <>
            <Charts specs={[NETWORK_CHART]} source={connection}>
              <Card title="Details">
                <Facts
                  items={{
                    User: <ObjectLink kind="user" name={connection.user} />,
                    Vhost: connection.vhost,
                    Node: <ObjectLink kind="node" name={connection.node} />,
                    Connected: formatTime(connection.connected_at),
                    Protocol: `${connection.protocol}, ${connection.auth_mechanism}`,
                    Heartbeat: connection.timeout ? `${connection.timeout} s` : "Off",
                    Limits:
                      connection.protocol === "AMQP 0-9-1" &&
                      `${formatCount(connection.channel_max)} channels, frames of ${formatBytes(connection.frame_max)}`,
                    TLS: connection.ssl
                      ? `${connection.ssl_protocol} ${connection.ssl_cipher}`
                      : "No",
                    "Certificate subject": connection.peer_cert_subject,
                    "Certificate issuer": connection.peer_cert_issuer,
                    "Certificate validity": connection.peer_cert_validity,
                  }}
                />
              </Card>
            </Charts>
            {connection.protocol.endsWith("AMQP 1-0") && <LinksCard connection={name} />}
            <Card title="Channels">
              <Loaded query={channels}>
                {(rows) => (
                  <LocalTable
                    label="Channels"
                    columns={CHANNEL_COLUMNS}
                    rows={itemsOf(rows)}
                    rowKey={(row) => row.name}
                  />
                )}
              </Loaded>
            </Card>
            <Card title="Client properties">
              <div class="padded">
                <Pairs table={connection.client_properties} />
              </div>
            </Card>
          </>
        )}
      </Loaded>
    </Page>
  );
}
