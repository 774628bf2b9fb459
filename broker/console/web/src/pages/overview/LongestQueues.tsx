import { resource } from "~/api/client";
import { itemsOf, type Schema } from "~/api/types";
import { useQuery } from "~/api/useQuery";
import { Card } from "~/components/Card";
import { Empty } from "~/components/Empty";
import { Loaded } from "~/components/Loaded";
import { ObjectLink } from "~/components/ObjectLink";
import { type Column, countColumn, rateColumn, wideOnly } from "~/components/tables/columns";
import { Table } from "~/components/tables/Table";
import { keyOf } from "~/lib/fields";
import { href } from "~/state/router";

const COLUMNS: Column<Schema["Queue"]>[] = [
  {
    label: "Queue",
    cell: ({ vhost, name }) => <ObjectLink kind="queue" vhost={vhost} name={name} />,
  },
  countColumn("Messages", "messages"),
  countColumn("Consumers", "consumers"),
  wideOnly(rateColumn("In", "message_stats.publish")),
  wideOnly(rateColumn("Out", "message_stats.deliver_get")),
];

export function LongestQueues() {
  const query = useQuery(
    resource("/api/queues").with({ page: 1, page_size: 5, sort: "messages", sort_reverse: true }),
  );
  const empty = (
    <Empty title="No queues yet">
      Connect an AMQP client, or <a href={href(["queues"])}>add a queue</a>.
    </Empty>
  );
  return (
    <Card
      title="Longest queues"
      actions={<a href={href(["queues"], { sort: "messages_ready", order: "desc" })}>All queues</a>}
    >
      <Loaded query={query}>
        {(page) => (
          <Table
            label="Longest queues"
            columns={COLUMNS}
            rows={itemsOf(page)}
            rowKey={(row) => keyOf(row.vhost, row.name)}
            empty={empty}
          />
        )}
      </Loaded>
    </Card>
  );
}
