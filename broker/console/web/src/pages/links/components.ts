// The texts and keys of the parameters that define links.

import type { Suggestion } from "~/components/forms/TableEditor";
import type { FieldTable } from "~/lib/fields";

export type Component = "shovel" | "federation-upstream";

interface Description {
  title: string;
  noun: string;
  purpose: string;
  loss: string;
  /** The keys that a new definition starts with. */
  initial: FieldTable;
  keys: Suggestion[];
}

export const COMPONENTS: Record<Component, Description> = {
  shovel: {
    title: "Shovels",
    noun: "shovel",
    purpose: "A shovel moves all messages from a source to a destination.",
    loss: "If its source is an exchange, the messages that it has not forwarded yet are deleted.",
    initial: { "src-uri": "amqp://", "src-queue": "", "dest-uri": "amqp://", "dest-queue": "" },
    keys: [
      ["Delete after", "src-delete-after", "text", "queue-length"],
      ["Prefetch count", "src-prefetch-count", "number"],
      ["Reconnect delay (s)", "reconnect-delay", "number"],
    ],
  },
  "federation-upstream": {
    title: "Federation upstreams",
    noun: "upstream",
    purpose: "A policy with the key federation-upstream connects exchanges and queues to one.",
    loss: "The messages that wait on the upstream for federated exchanges are deleted.",
    initial: { uri: "" },
    keys: [
      ["Upstream exchange", "exchange", "text"],
      ["Upstream queue", "queue", "text"],
      ["Maximum hops", "max-hops", "number"],
      ["Expiry (ms)", "expires", "number"],
      ["Message TTL (ms)", "message-ttl", "number"],
      ["Prefetch count", "prefetch-count", "number"],
      ["Reconnect delay (s)", "reconnect-delay", "number"],
    ],
  },
};
