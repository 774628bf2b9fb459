import type { Schema } from "~/api/types";
import { Badge } from "~/components/Badge";
import { StateBadge } from "~/components/StateBadge";
import { toneOf } from "~/state/health";

/** The short names of a queue's problems. */
const LABELS: Record<string, string> = {
  "queue-unavailable": "unavailable",
  "queue-full": "full",
  "no-consumers": "no consumers",
  "backlog-growing": "growing",
  "consumer-stuck": "consumer stuck",
  "consumer-overtaken": "consumer overtaken",
  "offsets-full": "offsets full",
  "group-blocked": "group blocked",
  "order-not-kept": "order not kept",
  "queue-paused": "paused",
  "pause-forgotten": "still paused",
  "queue-limited": "limited",
  "requeue-loop": "requeue loop",
  "messages-discarded": "discarding",
  "dead-letters-pending": "dead letters waiting",
  "messages-lost": "messages lost",
};

/** A queue is shown as running only if it has figures, all its replicas and no problem. */
export function QueueState({ queue }: { queue: Schema["Queue"] }) {
  const { problem } = queue;
  if (queue.state !== "running" || queue.health === "unavailable")
    return <StateBadge state="unavailable" />;
  const state = queue.messages == null ? "unknown" : queue.health;
  if (!problem) return <StateBadge state={state ?? "running"} />;
  return (
    <span class="badges queue-state">
      <Badge dot tone={toneOf(problem)}>
        {LABELS[problem.kind] ?? problem.title}
      </Badge>
      {state && <StateBadge state={state} />}
    </span>
  );
}
