import { resource } from "~/api/client";
import type { Schema } from "~/api/types";
import { useQuery } from "~/api/useQuery";
import { Card } from "~/components/Card";
import { Loaded } from "~/components/Loaded";
import { ObjectLink } from "~/components/ObjectLink";
import { StateBadge } from "~/components/StateBadge";
import { type Column, countColumn, wideOnly } from "~/components/tables/columns";
import { Table } from "~/components/tables/Table";
import { formatBytes, formatDuration } from "~/lib/format";
import { nodeState } from "~/pages/cluster/health";
import { href } from "~/state/router";

const COLUMNS: Column<Schema["Node"]>[] = [
  { label: "Node", cell: ({ name }) => <ObjectLink kind="node" name={name} /> },
  { label: "State", cell: (node) => <StateBadge state={nodeState(node)} /> },
  countColumn("Memory", "mem_used", formatBytes),
  wideOnly(countColumn("Free disk", "disk_free", formatBytes)),
  wideOnly(countColumn("Uptime", "uptime", formatDuration)),
];

export function NodeSummary() {
  const query = useQuery(resource("/api/nodes").with({ sort: "name" }));
  return (
    <Card title="Nodes" actions={<a href={href(["nodes"])}>Cluster map</a>}>
      <Loaded query={query}>
        {(nodes) => (
          <Table label="Nodes" columns={COLUMNS} rows={nodes} rowKey={(row) => row.name} />
        )}
      </Loaded>
    </Card>
  );
}
