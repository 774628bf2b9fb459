import { SearchXIcon } from "lucide-preact";
import { resource } from "~/api/client";
import { useQuery } from "~/api/useQuery";
import { Card } from "~/components/Card";
import { Empty } from "~/components/Empty";
import { Select, type SelectOption } from "~/components/forms/Select";
import { Loaded } from "~/components/Loaded";
import { Name } from "~/components/Name";
import { ObjectLink } from "~/components/ObjectLink";
import { CursorPager } from "~/components/tables/CursorPager";
import { type Column, countColumn, wideOnly } from "~/components/tables/columns";
import { FilterInput } from "~/components/tables/FilterInput";
import { Table } from "~/components/tables/Table";
import { keyOf } from "~/lib/fields";
import { formatCount, yesNo } from "~/lib/format";
import { setParameters, useParameter } from "~/state/router";
import { type Client, LIST_PACE, useSearchText } from "./mqtt";
import { PagedSearch } from "./PagedSearch";
import { ClientState, Expiry, Moment, UnfinishedSearch } from "./parts";

const STATES: SelectOption[] = [
  ["", "Any state"],
  ["true", "Connected"],
  ["false", "Offline"],
];

function subscriptions({ subscriptions: [first], subscription_count: count }: Client) {
  if (!first) return <span class="muted">{count === 0 ? "none" : formatCount(count)}</span>;
  return (
    <span class="short-name">
      <Name>{first.filter}</Name>
      {count > 1 && <span class="muted"> +{formatCount(count - 1)}</span>}
    </span>
  );
}

const COLUMNS: Column<Client>[] = [
  {
    label: "Client id",
    cell: (client) => (
      <div class="short-name wrapped-name">
        <ObjectLink kind="device" vhost={client.vhost} name={client.client_id} />
        <div class="narrow-only">
          <ClientState client={client} />
        </div>
      </div>
    ),
  },
  { label: "State", wideOnly: true, cell: (client) => <ClientState client={client} /> },
  { label: "Subscriptions", wideOnly: true, cell: subscriptions },
  countColumn("Backlog", "messages_ready"),
  wideOnly(countColumn("Unacked", "messages_unacknowledged")),
  { label: "Will", wideOnly: true, cell: ({ will }) => yesNo(will) },
  { label: "Last contact", cell: (client) => <Moment millis={client.last_contact_ms} /> },
  { label: "Expires", wideOnly: true, cell: (client) => <Expiry client={client} /> },
];

interface Criteria {
  client_id: string;
  topic: string;
  connected: string;
}

export function ClientList({ vhost }: { vhost: string }) {
  const text = useSearchText(useParameter("filter"));
  const criteria = {
    client_id: text === "" || text.includes("*") ? text : `*${text}*`,
    topic: useSearchText(useParameter("topic")),
    connected: useParameter("connected"),
  };
  const after = useParameter("page");
  return (
    <Card>
      <div class="toolbar row">
        <FilterInput label="Client id" placeholder="Client id, or a pattern with *" />
        <FilterInput
          parameter="topic"
          label="Subscribed topic"
          placeholder="Subscribed topic or filter"
        />
        <Select
          aria-label="State"
          options={STATES}
          value={criteria.connected}
          onChange={(connected) => setParameters({ connected, page: "" })}
        />
      </div>
      {/* The key removes the previous results, which could be mistaken for those of a slow search. */}
      <Results key={keyOf(criteria, after)} vhost={vhost} criteria={criteria} after={after} />
    </Card>
  );
}

function Results({ vhost, criteria, after }: { vhost: string; criteria: Criteria; after: string }) {
  const source = resource("/api/mqtt/{vhost}/clients", vhost).with({ ...criteria, after });
  const query = useQuery(new PagedSearch(source, "clients"), LIST_PACE);
  const none = Object.values(criteria).some(Boolean) ? (
    <Empty icon={SearchXIcon} title={after ? "No further matches" : "No matches"}>
      Client ids and topics are case-sensitive.
    </Empty>
  ) : (
    <Empty title={after ? "No further devices" : "No devices"}>
      MQTT clients appear here when they connect, and stay until their sessions end.
    </Empty>
  );
  return (
    <Loaded query={query}>
      {({ clients, next }) => (
        <>
          <Table
            label="Clients"
            columns={COLUMNS}
            rows={clients}
            rowKey={(client) => client.client_id}
            empty={next == null ? none : <UnfinishedSearch />}
          />
          <CursorPager parameter="page" next={next} />
        </>
      )}
    </Loaded>
  );
}
