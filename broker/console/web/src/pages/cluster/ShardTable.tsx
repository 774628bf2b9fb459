import type { Schema } from "~/api/types";
import { Badge } from "~/components/Badge";
import { Card } from "~/components/Card";
import { ObjectLink } from "~/components/ObjectLink";
import { type Column, countColumn, stateColumn } from "~/components/tables/columns";
import { LocalTable } from "~/components/tables/LocalTable";
import { formatBytes, formatDuration, printable } from "~/lib/format";

export function ShardTable({ cluster: { nodes, shards } }: { cluster: Schema["Cluster"] }) {
  const member = (id: number | null | undefined) => nodes.find((node) => node.id === id);
  function replicaBadge({
    node,
    role,
    caught_up,
    copied_bytes,
    total_bytes,
    seconds_left,
  }: Schema["ShardReplica"]) {
    const { name = `node ${node}`, reachable } = member(node) ?? {};
    const lag =
      total_bytes > 0
        ? `${formatBytes(copied_bytes)} of ${formatBytes(total_bytes)} copied`
        : "catching up";
    const notes = [
      printable(name),
      role !== "voter" && role,
      reachable ? !caught_up && lag : "unreachable",
      seconds_left != null && `about ${formatDuration(1000 * seconds_left)} left`,
    ];
    return (
      <Badge key={node} tone={!reachable ? "danger" : caught_up ? "neutral" : "warning"}>
        {notes.filter(Boolean).join(" · ")}
      </Badge>
    );
  }
  const columns: Column<Schema["ClusterShard"]>[] = [
    { label: "Shard", sort: "id", cell: ({ id }) => (id === 0 ? "0 (definitions)" : id) },
    stateColumn,
    {
      label: "Leader",
      sort: "leader",
      cell: ({ leader }) => <ObjectLink kind="node" name={member(leader)?.name ?? ""} />,
    },
    { label: "Last move", cell: ({ leader_reason }) => leader_reason },
    {
      label: "Replicas",
      cell: ({ replicas }) => <span class="badges">{replicas.map(replicaBadge)}</span>,
    },
    countColumn("Queues", "queues"),
    countColumn("Size", "bytes", formatBytes),
  ];
  return (
    <Card title="Shards" description="A shard is a Raft group that replicates many queues.">
      <LocalTable label="Shards" columns={columns} rows={shards} rowKey={(row) => String(row.id)} />
    </Card>
  );
}
