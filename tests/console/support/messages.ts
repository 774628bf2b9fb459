// Messages over AMQP, which checks the console's actions independently of the HTTP API.

import { expect } from "@playwright/test";
import type { ConfirmChannel } from "amqplib";

export const numbered = (count: number) =>
  Array.from({ length: count }, (_, index) => `body-${index}`);

export async function fill(channel: ConfirmChannel, queue: string, bodies: (string | Buffer)[]) {
  await channel.assertQueue(queue);
  for (const body of bodies) channel.sendToQueue(queue, Buffer.from(body));
  await channel.waitForConfirms();
}

export const depth = async (channel: ConfirmChannel, queue: string) =>
  (await channel.checkQueue(queue)).messageCount;

/** Removes all messages. Returns their bodies in order, with a mark on redelivered ones. */
export async function drain(channel: ConfirmChannel, queue: string): Promise<string[]> {
  const bodies = [];
  for (;;) {
    const message = await channel.get(queue);
    if (!message) break;
    bodies.push(`${message.content}${message.fields.redelivered ? " (redelivered)" : ""}`);
  }
  channel.ackAll();
  return bodies;
}

/** Dead-letters messages from the queue `source` into the queue "dead". */
export async function deadLetter(
  channel: ConfirmChannel,
  source: string,
  reason: "rejected" | "expired",
  bodies: string[],
) {
  const { messageCount } = await channel.assertQueue("dead");
  await channel.assertQueue(source, { deadLetterExchange: "", deadLetterRoutingKey: "dead" });
  const consumer =
    reason === "rejected" &&
    (await channel.consume(source, (message) => message && channel.reject(message, false)));
  for (const body of bodies)
    channel.sendToQueue(source, Buffer.from(body), consumer ? {} : { expiration: 1 });
  await expect.poll(() => depth(channel, "dead")).toBe(messageCount + bodies.length);
  if (consumer) await channel.cancel(consumer.consumerTag);
}
