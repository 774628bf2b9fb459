import { api, resource } from "~/api/client";
import type { Schema } from "~/api/types";
import { useQuery } from "~/api/useQuery";
import { FormDialog } from "~/components/forms/FormDialog";
import { Loaded } from "~/components/Loaded";
import { Name } from "~/components/Name";
import { Notice } from "~/components/Notice";
import { plural, quoted } from "~/lib/format";

const LOSSES = {
  Drain:
    "The node hands over its leaderships and closes its client connections, so their exclusive queues are deleted. It keeps its replicas, and refuses clients until you resume it.",
  Remove:
    "The node's replicas move to other nodes, and its client connections are closed. It then leaves the cluster permanently, and can rejoin only with an empty data directory.",
  Resume: undefined,
};

export type NodeOperation = keyof typeof LOSSES;

export function NodeOperationDialog({
  member: { id, name },
  operation,
}: {
  member: Schema["ClusterNode"];
  operation: NodeOperation;
}) {
  const loss = LOSSES[operation];
  const impact = useQuery(loss !== undefined && resource("/api/cluster/nodes/{id}/impact", id));
  async function submit() {
    if (operation === "Remove") await api.delete("/api/cluster/nodes/{id}", [id]);
    else
      await api.post(`/api/cluster/nodes/{id}/${operation === "Drain" ? "drain" : "resume"}`, [id]);
    return loss ? `The map shows the progress of ${quoted(name)}.` : `Resumed ${quoted(name)}.`;
  }
  return (
    <FormDialog
      title={`${operation} ${quoted(name)}`}
      action={operation}
      loss={loss}
      confirmText={operation === "Remove" ? "remove" : undefined}
      onSubmit={submit}
    >
      {loss ? (
        <Loaded query={impact}>
          {({ shards, queues, queue_count }) =>
            shards.length === 0 ? (
              <Notice tone="good">Every shard keeps its majority if this node stops now.</Notice>
            ) : (
              <Notice tone="warning">
                If this node stops now, {plural(shards.length, "shard")} with{" "}
                {plural(queue_count, "queue")} would have no majority.{" "}
                <Name>{queues.join(", ")}</Name>
              </Notice>
            )
          }
        </Loaded>
      ) : (
        <p>The node accepts clients and leaderships again.</p>
      )}
    </FormDialog>
  );
}
