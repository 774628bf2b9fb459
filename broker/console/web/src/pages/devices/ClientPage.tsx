import { UnplugIcon } from "lucide-preact";
import { resource } from "~/api/client";
import { useQuery } from "~/api/useQuery";
import { Badges } from "~/components/Badge";
import { Button } from "~/components/Button";
import { Card } from "~/components/Card";
import { Empty } from "~/components/Empty";
import { Facts } from "~/components/Facts";
import { Loaded } from "~/components/Loaded";
import { Name } from "~/components/Name";
import { Notice } from "~/components/Notice";
import { ObjectLink } from "~/components/ObjectLink";
import { Page } from "~/components/Page";
import { Stats } from "~/components/Stats";
import { type Column, countColumn, textColumn, wideOnly } from "~/components/tables/columns";
import { LocalTable } from "~/components/tables/LocalTable";
import { formatCount, formatDuration, formatTime, printable, yesNo } from "~/lib/format";
import { PayloadView } from "~/pages/messages/PayloadView";
import { ObjectProblems } from "~/pages/problems/ObjectProblems";
import { hasRole } from "~/state/session";
import { BanDialog } from "./BanDialog";
import type { Client, ClientRef } from "./mqtt";
import { ClientState, Expiry, Moment } from "./parts";
import { DisconnectDialog, EndSessionDialog } from "./SessionDialogs";
import { StartTraceDialog } from "./TraceDialogs";

const SUBSCRIPTION_COLUMNS: Column<Client["subscriptions"][number]>[] = [
  { ...textColumn("Topic filter", "filter"), cell: (row) => <TopicText topic={row.filter} /> },
  { label: "QoS", sort: "qos", kind: "number", cell: ({ qos }) => qos },
  {
    label: "Options",
    cell: (row) => (
      <Badges
        labels={[row.no_local && "no local", row.retain_as_published && "retain as published"]}
      />
    ),
  },
  wideOnly(countColumn("Identifier", "identifier")),
];

function TopicText({ topic }: { topic: string }) {
  return (
    <code>
      <Name>{topic}</Name>
    </code>
  );
}

export function ClientPage(target: ClientRef) {
  const { vhost, client_id } = target;
  const query = useQuery(resource("/api/mqtt/{vhost}/clients/{client}", vhost, client_id));
  const { data } = query;
  const actions = (
    <>
      {hasRole("administrator") && (
        <>
          <Button opens={<StartTraceDialog {...target} />}>Trace</Button>
          <Button danger opens={<BanDialog {...target} connection={data?.connection} />}>
            Ban
          </Button>
        </>
      )}
      {data?.connected && (
        <Button danger opens={<DisconnectDialog client={data} />}>
          Disconnect
        </Button>
      )}
      {data && (
        <Button danger opens={<EndSessionDialog client={data} />}>
          End session
        </Button>
      )}
    </>
  );
  return (
    <Page
      title={client_id}
      parent={["Devices", "devices"]}
      description={`MQTT client in the vhost ${printable(vhost)}`}
      badges={data && <ClientState client={data} />}
      actions={actions}
    >
      <Loaded query={query}>
        {(client) => (
          <>
            {client.queue && <ObjectProblems object="queue" vhost={vhost} name={client.queue} />}
            <Stats
              items={{
                Backlog: formatCount(client.messages_ready),
                Unacked: formatCount(client.messages_unacknowledged),
                Subscriptions: formatCount(client.subscription_count),
                "Last contact": <Moment millis={client.last_contact_ms} />,
              }}
            />
            <div class="columns">
              <SessionCard client={client} />
              <ConnectionCard client={client} />
            </div>
            <SubscriptionsCard client={client} />
            <WillCard will={client.will} />
          </>
        )}
      </Loaded>
    </Page>
  );
}

function SessionCard({ client }: { client: Client }) {
  const { vhost, queue } = client;
  return (
    <Card title="Session">
      {client.imported && (
        <Notice>The session was imported, and its client has not connected since.</Notice>
      )}
      <Facts
        items={{
          Expires: <Expiry client={client} />,
          "Latest connect": formatTime(client.connected_ms),
          "Last contact": formatTime(client.last_contact_ms),
          Queue: queue ? <ObjectLink kind="queue" vhost={vhost} name={queue} /> : "None",
        }}
      />
    </Card>
  );
}

function ConnectionCard({ client: { connected, connection, node } }: { client: Client }) {
  if (!connected) {
    return (
      <Card title="Connection">
        <Empty icon={UnplugIcon} title="The client is offline" />
      </Card>
    );
  }
  const address = connection && `${connection.peer_host}:${connection.peer_port}`;
  return (
    <Card title="Connection">
      {!connection && (
        <Notice>
          {hasRole("monitoring")
            ? "The node has not reported this connection."
            : "Without the monitoring tag you see only your own connections."}
        </Notice>
      )}
      <Facts
        items={{
          ...(connection && {
            Address: <ObjectLink kind="connection" name={connection.name} label={address} />,
            User: <ObjectLink kind="user" name={connection.user} />,
            Protocol: `${connection.protocol}${connection.tls ? " with TLS" : ""}`,
            "Keep alive": connection.keep_alive_seconds
              ? `${connection.keep_alive_seconds} s`
              : "Off",
          }),
          Node: <ObjectLink kind="node" name={node ?? ""} />,
        }}
      />
    </Card>
  );
}

function SubscriptionsCard({ client }: { client: Client }) {
  const { subscriptions, subscription_count: count } = client;
  return (
    <Card title="Subscriptions">
      {count > subscriptions.length && (
        <Notice>
          This list has the first {formatCount(subscriptions.length)} of {formatCount(count)}{" "}
          subscriptions.
        </Notice>
      )}
      <LocalTable
        label="Subscriptions"
        columns={SUBSCRIPTION_COLUMNS}
        rows={subscriptions}
        rowKey={(row) => row.filter}
        filterBy={count > 10 ? (row) => row.filter : undefined}
      />
    </Card>
  );
}

function WillCard({ will }: Pick<Client, "will">) {
  if (!will) {
    return (
      <Card title="Will">
        <p class="padded muted">The session has no will.</p>
      </Card>
    );
  }
  const { content, delay_seconds, due_ms } = will;
  return (
    <Card title="Will">
      {!content && (
        <Notice>
          The will's message is unknown. Either you may not read its topic, or its node did not
          respond in time.
        </Notice>
      )}
      <div class="stack padded">
        <Facts
          items={{
            Topic: content && <TopicText topic={content.topic} />,
            QoS: content?.qos,
            Retain: content && yesNo(content.retain),
            Delay: delay_seconds ? formatDuration(delay_seconds * 1000) : "None",
            Due: due_ms != null && formatTime(due_ms),
          }}
        />
        {content && <PayloadView message={content} />}
      </div>
    </Card>
  );
}
