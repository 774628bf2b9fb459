import { resource } from "~/api/client";
import { itemsOf, type Schema } from "~/api/types";
import { useQuery } from "~/api/useQuery";
import { Card } from "~/components/Card";
import { Loaded } from "~/components/Loaded";
import { type Column, countColumn, textColumn } from "~/components/tables/columns";
import { LocalTable } from "~/components/tables/LocalTable";

type Link = Schema["SessionLink"] & { session: number };

const COLUMNS: Column<Link>[] = [
  textColumn("Link", "link_name"),
  countColumn("Session", "session"),
  textColumn("Sends to", "target_address"),
  textColumn("Receives from", "source_address"),
  countColumn("Credit", "credit"),
];

function linksOf(session: Schema["AmqpSession"]): Link[] {
  const links = [...session.incoming_links, ...session.outgoing_links];
  return links.map((link) => ({ ...link, session: session.channel_number }));
}

/** The links of an AMQP 1.0 connection. */
export function LinksCard({ connection }: { connection: string }) {
  const query = useQuery(resource("/api/connections/{name}/sessions", connection));
  return (
    <Card title="Links">
      <Loaded query={query}>
        {(sessions) => (
          <LocalTable
            label="Links"
            columns={COLUMNS}
            rows={itemsOf(sessions).flatMap(linksOf)}
            rowKey={(row) => `${row.session}/${row.handle}`}
          />
        )}
      </Loaded>
    </Card>
  );
}
