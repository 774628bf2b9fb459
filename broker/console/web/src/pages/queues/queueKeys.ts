// Well-known queue settings. An argument has the name of the policy key with the prefix "x-".

import type { Suggestion } from "~/components/forms/TableEditor";

export const OPERATOR_POLICY_KEYS: Suggestion[] = [
  ["Message TTL", "message-ttl", "number", "Milliseconds"],
  ["Expire when unused", "expires", "number", "Milliseconds"],
  ["Max length", "max-length", "number", "Messages"],
  ["Max bytes", "max-length-bytes", "number", "Bytes"],
  ["Overflow", "overflow", "text", "reject-publish"],
  ["Delivery limit", "delivery-limit", "number", "Attempts"],
  ["Delivery rate", "max-delivery-rate", "text", "5/min"],
];

export const QUEUE_POLICY_KEYS: Suggestion[] = [
  ...OPERATOR_POLICY_KEYS,
  ["Dead letter exchange", "dead-letter-exchange", "text"],
  ["Dead letter routing key", "dead-letter-routing-key", "text"],
  ["Dead letter strategy", "dead-letter-strategy", "text", "at-least-once"],
  ["Consumer timeout", "consumer-timeout", "number", "Milliseconds"],
  ["Group by", "group-by", "text", "header:customer"],
  ["Group mode", "group-mode", "text", "ordered-fair"],
  ["Group batch size", "group-batch-size", "number", "Messages"],
];

const ARGUMENT_KEYS: Suggestion[] = [
  ...QUEUE_POLICY_KEYS.filter(([, key]) => key !== "max-delivery-rate"),
  ["Single active consumer", "single-active-consumer", "boolean"],
  ["Max priority", "max-priority", "number", "1 to 255"],
];

export const MAX_AGE_KEY: Suggestion = ["Max age of a stream", "max-age", "text", "7D"];

export function queueArguments(type: string): Suggestion[] {
  if (type === "stream")
    return [
      ["Max age", "x-max-age", "text", "7D"],
      ["Max bytes", "x-max-length-bytes", "number", "Bytes"],
    ];
  const unsupported =
    type === "quorum" ? ["max-priority"] : ["delivery-limit", "dead-letter-strategy"];
  return ARGUMENT_KEYS.filter(([, key]) => !unsupported.includes(key)).map(
    ([label, key, ...rest]) => [label, `x-${key}`, ...rest],
  );
}
