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
