import { api, resource } from "~/api/client";
import type { Schema } from "~/api/types";
import { useQuery } from "~/api/useQuery";
import { ActionButton } from "~/components/ActionButton";
import { Card } from "~/components/Card";
import { Empty } from "~/components/Empty";
import { Loaded } from "~/components/Loaded";
import { Name } from "~/components/Name";
import { Prose } from "~/components/Prose";
import { StateBadge } from "~/components/StateBadge";
import {
  actionsColumn,
  type Column,
  countColumn,
  stateColumn,
  wideOnly,
} from "~/components/tables/columns";
import { LocalTable } from "~/components/tables/LocalTable";
import { quoted, UNKNOWN } from "~/lib/format";
import { hasRole } from "~/state/session";
import { useVhost } from "~/state/vhosts";

type Link = Schema["Link"];

const KINDS = { shovel: "Shovel", exchange: "Federated exchange", queue: "Federated queue" };

function Title({ link: { name, kind, vhost } }: { link: Link }) {
  return (
    <div class="link-names">
      <Name>{name}</Name>
      <div class="muted small">
        {KINDS[kind]} in <Name>{vhost}</Name>
      </div>
    </div>
  );
}

function State({ link: { state, node, error } }: { link: Link }) {
  return (
    <>
      <StateBadge state={state} />{" "}
      {node && (
        <span class="muted small wide-only">
          on <Name>{node}</Name>
        </span>
      )}
      {error && (
        <p class="small">
          <Prose text={error} />
        </p>
      )}
    </>
  );
}

function End({ end }: { end: Link["source"] }) {
  if (!end) return <>{UNKNOWN}</>;
  return (
    <div class="link-names">
      <Name>{end.address ?? end.queue ?? end.exchange ?? "original exchange"}</Name>
      <div class="muted small">
        <Name>{end.uri}</Name>
      </div>
    </div>
  );
}

async function restart({ vhost, id, name }: Link): Promise<string> {
  await api.post("/api/links/{vhost}/{id}/restart", [vhost, id]);
  return `Restarting ${quoted(name)}.`;
}

const COLUMNS: Column<Link>[] = [
  { label: "Name", sort: "name", cell: (row) => <Title link={row} /> },
  { ...stateColumn, kind: "prose", cell: (row) => <State link={row} /> },
  { label: "Source", wideOnly: true, cell: (row) => <End end={row.source} /> },
  { label: "Destination", wideOnly: true, cell: (row) => <End end={row.destination} /> },
  countColumn("Forwarded", "forwarded"),
  wideOnly(countColumn("Unconfirmed", "pending")),
  countColumn("Backlog", "backlog"),
  actionsColumn(
    (row) =>
      hasRole("policymaker") && <ActionButton run={() => restart(row)}>Restart</ActionButton>,
  ),
];

export function LinkStatus() {
  const vhost = useVhost();
  const query = useQuery(vhost ? resource("/api/links/{vhost}", vhost) : resource("/api/links"));
  return (
    <Card title="Links" description="Counts start again when a link restarts or changes its node.">
      <Loaded query={query}>
        {(rows) => (
          <LocalTable
            label="Links"
            columns={COLUMNS}
            rows={rows}
            rowKey={(row) => row.id}
            filterBy={(row) => row.name}
            empty={
              <Empty title="No links">
                Add a shovel, or an upstream and a policy that uses it.
              </Empty>
            }
          />
        )}
      </Loaded>
    </Card>
  );
}
