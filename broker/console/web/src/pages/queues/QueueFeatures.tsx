import type { Schema } from "~/api/types";
import { Badges } from "~/components/Badge";

export const hasSetting = (queue: Schema["Queue"], key: string) =>
  `x-${key}` in queue.arguments || key in queue.effective_policy_definition;

export function QueueFeatures({ queue }: { queue: Schema["Queue"] }) {
  const has = (key: string) => hasSetting(queue, key);
  return (
    <Badges
      labels={[
        queue.type,
        queue.exclusive ? "exclusive" : !queue.durable && "transient",
        queue.auto_delete && "auto-delete",
        has("message-ttl") && "TTL",
        has("dead-letter-exchange") && "DLX",
        (has("max-length") || has("max-length-bytes")) && "limit",
        has("max-priority") && "priority",
        has("group-by") && "groups",
        has("max-delivery-rate") && "rate",
        (queue.policy || queue.operator_policy) && "policy",
      ]}
    />
  );
}
