import type { Schema } from "~/api/types";
import { Badge } from "~/components/Badge";
import { Button } from "~/components/Button";
import { Meter } from "~/components/Meter";
import { Notice } from "~/components/Notice";
import { ObjectLink } from "~/components/ObjectLink";
import { StateBadge } from "~/components/StateBadge";
import { formatBytes, plural } from "~/lib/format";
import { hasRole } from "~/state/session";
import { memberState } from "./health";
import { type NodeOperation, NodeOperationDialog } from "./NodeOperationDialog";

interface Props {
  member: Schema["ClusterNode"];
  shards: Schema["ClusterShard"][];
  figures?: Schema["Node"];
}

export function NodeTile({ member, shards, figures }: Props) {
  const replicas = shards.flatMap((shard) =>
    shard.replicas.filter((it) => it.node === member.id).map((it) => ({ ...it, shard })),
  );
  const leads = ({ shard }: (typeof replicas)[number]) => shard.leader === member.id;
  replicas.sort((a, b) => Number(leads(b)) - Number(leads(a)));
  const caughtUp = replicas.filter((it) => it.caught_up).length;
  const alarms = [
    figures?.mem_alarm && "memory alarm",
    (member.disk_full || figures?.disk_free_alarm) && "disk alarm",
    member.disk_slow && "slow disk",
    member.reachable && member.quorum_critical && "needed for a majority",
  ].filter(Boolean);
  const button = (operation: NodeOperation) => (
    <Button
      danger={operation === "Remove"}
      opens={<NodeOperationDialog member={member} operation={operation} />}
    >
      {operation}
    </Button>
  );
  return (
    <article
      class={`card node-tile ${member.reachable ? "" : "unreachable"}`}
      aria-label={member.name}
    >
      <div class="row spread">
        <h3>
          <ObjectLink kind="node" name={member.name} />
        </h3>
        <StateBadge state={memberState(member)} />
      </div>
      <div class="replicas" aria-hidden="true">
        {replicas.map(({ shard, caught_up }) => (
          <span
            key={shard.id}
            title={`Shard ${shard.id}`}
            class={`replica ${!caught_up || !member.reachable ? "behind" : shard.leader === member.id ? "leader" : ""}`}
          />
        ))}
      </div>
      <p class="muted small">
        Leads {replicas.filter(leads).length} of {plural(replicas.length, "shard")}
        {member.reachable && ` · ${formatBytes(member.disk_available_bytes)} free`}
      </p>
      <Meter
        label="Memory"
        value={figures?.mem_used}
        limit={figures?.mem_limit}
        format={formatBytes}
      />
      {alarms.length > 0 && (
        <div class="row">
          {alarms.map((alarm) => (
            <Badge tone="warning">{alarm}</Badge>
          ))}
        </div>
      )}
      {member.reachable && caughtUp < replicas.length && (
        <Meter label="Replicas caught up" value={caughtUp} limit={replicas.length} tone="warning" />
      )}
      {member.progress && (
        <Notice tone={member.progress.finished ? "good" : "warning"} role="status">
          {member.progress.text}
        </Notice>
      )}
      <div class="row node-actions">
        <span class="muted small grow">Node {member.id}</span>
        {hasRole("administrator") && (
          <>
            {button(member.state === "active" ? "Drain" : "Resume")}
            {member.state !== "leaving" && button("Remove")}
          </>
        )}
      </div>
    </article>
  );
}
