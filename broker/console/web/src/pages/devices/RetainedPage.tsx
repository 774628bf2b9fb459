import { SearchXIcon } from "lucide-preact";
import { resource } from "~/api/client";
import { useQuery } from "~/api/useQuery";
import { Button } from "~/components/Button";
import { Card } from "~/components/Card";
import { Empty } from "~/components/Empty";
import { Loaded } from "~/components/Loaded";
import { Name } from "~/components/Name";
import { Page } from "~/components/Page";
import { CursorPager } from "~/components/tables/CursorPager";
import { actionsColumn, type Column, countColumn, wideOnly } from "~/components/tables/columns";
import { FilterInput } from "~/components/tables/FilterInput";
import { Table } from "~/components/tables/Table";
import { keyOf } from "~/lib/fields";
import { formatBytes, plural, UNKNOWN } from "~/lib/format";
import { payloadPreview } from "~/pages/messages/PayloadView";
import { hrefWith, useParameter } from "~/state/router";
import { type Retained, useMqttVhost, useSearchText } from "./mqtt";
import { PagedSearch } from "./PagedSearch";
import { Moment, UnfinishedSearch, vhostNote } from "./parts";
import { DeleteRetainedDialog, RetainedDialog } from "./RetainedDialogs";

const unknown = <span class="muted">{UNKNOWN}</span>;

const COLUMNS: Column<Retained>[] = [
  {
    label: "Topic",
    cell: ({ topic }) => (
      <a href={hrefWith({ topic })} class="wrapped-name">
        <Name>{topic}</Name>
      </a>
    ),
  },
  {
    label: "Payload",
    wideOnly: true,
    cell: ({ content }) => (content ? payloadPreview(content) : unknown),
  },
  { label: "QoS", kind: "number", wideOnly: true, cell: (row) => row.content?.qos ?? unknown },
  wideOnly(countColumn("Stored size", "stored_bytes", formatBytes)),
  {
    label: "Expires",
    wideOnly: true,
    cell: (row) => (row.expires_ms == null ? "never" : <Moment millis={row.expires_ms} future />),
  },
  actionsColumn(({ vhost, topic }) => (
    <Button danger opens={<DeleteRetainedDialog vhost={vhost} filter={topic} />}>
      Delete
    </Button>
  )),
];

export function RetainedPage({ initialVhost }: { initialVhost?: string }) {
  const usual = useMqttVhost();
  const vhost = useParameter("vhost", initialVhost) || usual;
  const typed = useParameter("filter");
  const filter = useSearchText(typed);
  const after = useParameter("page");
  const opened = useParameter("topic");
  return (
    <Page
      title="Retained messages"
      description={`The latest value of each MQTT topic. ${vhostNote(vhost)}`}
    >
      <Card>
        <div class="toolbar row">
          <FilterInput label="Topic filter" placeholder="Topic or filter, such as plant/+/state" />
          <span class="grow" />
          <Button
            danger
            disabled={filter === "" || filter !== typed}
            opens={<DeleteRetainedDialog vhost={vhost} filter={filter} />}
          >
            Delete all matches
          </Button>
        </div>
        {/* The key removes the previous results, which could be mistaken for the matches. */}
        <Results key={keyOf(filter, after)} vhost={vhost} filter={filter} after={after} />
      </Card>
      {opened && <RetainedDialog key={opened} vhost={vhost} topic={opened} />}
    </Page>
  );
}

function Results({ vhost, filter, after }: { vhost: string; filter: string; after: string }) {
  const source = resource("/api/mqtt/{vhost}/retained", vhost).with({ filter, after });
  const query = useQuery(new PagedSearch(source, "messages"), { live: false });
  const none = filter ? (
    <Empty icon={SearchXIcon} title={after ? "No further matches" : "No matches"}>
      A filter matches whole topics. Use + for one level and # for all remaining levels, as in
      plant/#.
    </Empty>
  ) : (
    <Empty title={after ? "No further messages" : "No retained messages"}>
      A topic appears here when an MQTT client publishes to it with the retain flag.
    </Empty>
  );
  return (
    <Loaded query={query}>
      {({ messages, next, total }) => (
        <>
          <Table
            label="Retained messages"
            columns={COLUMNS}
            rows={messages}
            rowKey={(row) => row.topic}
            empty={next == null ? none : <UnfinishedSearch />}
          />
          <CursorPager parameter="page" next={next} />
          {total > 0 && (
            <p class="card-footer">The vhost has {plural(total, "retained message")}.</p>
          )}
        </>
      )}
    </Loaded>
  );
}
