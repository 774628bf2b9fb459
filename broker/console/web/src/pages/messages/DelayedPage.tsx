import { ClockIcon } from "lucide-preact";
import { resource } from "~/api/client";
import type { Schema } from "~/api/types";
import { useQuery } from "~/api/useQuery";
import { Card } from "~/components/Card";
import { Empty } from "~/components/Empty";
import { Loaded } from "~/components/Loaded";
import { Name } from "~/components/Name";
import { ObjectLink } from "~/components/ObjectLink";
import { Page } from "~/components/Page";
import { actionsColumn, type Column, countColumn, textColumn } from "~/components/tables/columns";
import { LocalTable } from "~/components/tables/LocalTable";
import { keyOf } from "~/lib/fields";
import { href } from "~/state/router";
import { hasRole } from "~/state/session";
import { useVhost } from "~/state/vhosts";

const COLUMNS: Column<Schema["DelayQueue"]>[] = [
  {
    label: "Exchange",
    sort: "exchange",
    cell: ({ vhost, exchange, name }) =>
      exchange ? <ObjectLink kind="exchange" vhost={vhost} name={exchange} /> : <Name>{name}</Name>,
  },
  textColumn("Vhost", "vhost"),
  countColumn("Waiting", "messages"),
  actionsColumn(
    ({ vhost, name }) =>
      hasRole("administrator") && (
        <a class="button" href={href(["delayed", vhost, name])}>
          Browse
        </a>
      ),
  ),
];

export function DelayedPage() {
  const vhost = useVhost();
  const query = useQuery(
    vhost ? resource("/api/delayed/{vhost}", vhost) : resource("/api/delayed"),
  );
  const empty = (
    <Empty icon={ClockIcon} title="No delayed exchanges">
      Add an exchange of the type <code>x-delayed-message</code>, and publish to it with an{" "}
      <code>x-delay</code> header.
    </Empty>
  );
  return (
    <Page
      title="Delayed messages"
      description="Messages that wait in an exchange until they are due. Administrators can browse and cancel them."
    >
      <Card>
        <Loaded query={query}>
          {(rows) => (
            <LocalTable
              label="Delayed exchanges"
              columns={COLUMNS}
              rows={rows}
              rowKey={(row) => keyOf(row.vhost, row.name)}
              empty={empty}
            />
          )}
        </Loaded>
      </Card>
    </Page>
  );
}
