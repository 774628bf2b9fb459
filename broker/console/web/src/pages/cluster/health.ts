import type { Schema } from "~/api/types";

export function nodeState(node: Schema["Node"]): string {
  if (!node.running) return "unreachable";
  if (node.mem_alarm || node.disk_free_alarm) return "alarm";
  return node.being_drained ? "drained" : "running";
}

export function memberState(member: Schema["ClusterNode"]): string {
  if (!member.reachable) return "unreachable";
  if (member.state === "draining" && member.progress?.finished) return "drained";
  return member.state === "active" ? "running" : member.state;
}

export function shardState(
  shard: Schema["ClusterShard"],
  members: Schema["ClusterNode"][],
): string {
  const isReachable = (id: number | null | undefined) =>
    members.some((it) => it.id === id && it.reachable);
  const voters = shard.replicas.filter((it) => it.role !== "learner");
  const hasMajority = voters.filter((it) => isReachable(it.node)).length * 2 > voters.length;
  if (!isReachable(shard.leader) || !hasMajority) return "unavailable";
  if (voters.some((it) => !isReachable(it.node) || !it.caught_up)) return "degraded";
  return shard.settled ? "healthy" : "moving";
}
