import { expect } from "@playwright/test";
import type { Broker } from "./broker";
import { deadLetter } from "./messages";
import { Device } from "./mqtt";

/** The view, text that it must show, and the tag that it needs beyond `management`. */
type View = [path: string, text: string, needs?: "monitoring" | "administrator"];

/** Creates one object of every kind, with `name` in every text field. Returns all views. */
export async function populate(broker: Broker, name: string): Promise<View[]> {
  const id = encodeURIComponent(name);
  const table = { [name]: name };
  const { channel } = await broker.connect(name);
  await deadLetter(channel, name, "rejected", [name]);
  await channel.assertExchange(name, "x-delayed-message", {
    arguments: { "x-delayed-type": "topic", ...table },
  });
  await channel.bindQueue(name, name, name, table);
  await channel.consume(name, () => {}, { consumerTag: name, arguments: table });
  channel.publish(name, name, Buffer.from(name), {
    messageId: name,
    headers: { "x-delay": 3_600_000, ...table },
  });
  await channel.waitForConfirms();
  await broker.api("PUT", `vhosts/${id}`, { description: name, tags: [name] });
  await broker.api("PUT", `users/${id}`, { password_hash: "", tags: [name] });
  await broker.api("PUT", `permissions/${id}/${id}`, { configure: name, write: name, read: name });
  await broker.api("PUT", `exchanges/${id}/${id}`, { type: "topic" });
  await broker.api("PUT", `topic-permissions/${id}/${id}`, {
    exchange: name,
    write: name,
    read: name,
  });
  await broker.api("PUT", `policies/%2F/${id}`, {
    pattern: ".*",
    definition: { "dead-letter-exchange": name },
  });
  await broker.api("PUT", `operator-policies/%2F/${id}`, {
    pattern: name,
    "apply-to": "queues",
    definition: { "max-length": 9 },
  });
  await broker.api("PUT", `user-limits/${id}/max-channels`, { value: 10 });
  await broker.api("PUT", "cluster-name", { name });
  await expect.poll(() => broker.names("channels")).toHaveLength(1);
  const first = async (list: string) => encodeURIComponent((await broker.names(list))[0] ?? "");
  // These are read before the shovel opens its own connection.
  const [connection, channelName] = [await first("connections"), await first("channels")];
  await broker.api("POST", "mqtt/%2F/traces", { client_id: name });
  await broker.api("POST", "mqtt/%2F/bans", { type: "user", value: name, reason: name });
  const device = await Device.connect(broker, name, { will: name });
  await device.subscribe(`${name}/#`);
  await device.retain(`state/${name}`, name);
  // The missing destination makes the shovel fail, so that its error contains the name too.
  await broker.api("PUT", `parameters/shovel/${id}/${id}`, {
    value: {
      "src-uri": "amqp://",
      "src-queue": name,
      "dest-uri": `amqp:///${id}`,
      "dest-queue": name,
      "dest-predeclared": true,
      "reconnect-delay": 0,
    },
  });
  await broker.api("PUT", `parameters/federation-upstream/%2F/${id}`, {
    value: { uri: "amqp://", exchange: name },
  });
  const delayQueue = `%2F/${await first("delayed")}`;
  const { items } = await broker.api<{ items: { id: number }[] }>(
    "GET",
    `queues/${delayQueue}/messages`,
  );
  return [
    ["", name],
    ["problems", "Mutes"],
    ["queues", name],
    [`queues/%2F/${id}`, "manual ack"],
    [`queues/%2F/${id}?tab=bindings`, "Unbind"],
    [`queues/%2F/${id}?tab=settings`, "dead-letter-exchange"],
    ["queues/%2F/dead?tab=messages", name],
    ["queues/%2F/dead?tab=dead-letters", name],
    [`queues/%2F/dead?tab=search&text=${id}`, "Found 1 in 1 message"],
    [`queues/%2F/${id}?tab=dead-letters`, "Look for them in dead"],
    ["exchanges", name],
    [`exchanges/%2F/${id}`, "Unbind"],
    ["exchanges/%2F/amq.default", "The default exchange"],
    ["delayed", name],
    [`delayed/${delayQueue}?message=${items[0]?.id}`, `message_id: ${name}`, "administrator"],
    [`routing?exchange=${id}&key=${id}`, "would reach 1 queue"],
    ["policies", name],
    ["policies?tab=operator-policies", "max-length"],
    ["links", "NOT_FOUND", "monitoring"],
    ["links?tab=shovels", name, "administrator"],
    ["links?tab=upstreams", name, "administrator"],
    ["connections", "Connections"],
    [`connections/${connection}`, name, "monitoring"],
    ["channels", "Channels"],
    [`channels/${channelName}`, name, "monitoring"],
    ["devices", name],
    [`devices/%2F/${id}`, `${name}/#`],
    ["devices?tab=bans", name, "administrator"],
    ["devices?tab=traces", name, "administrator"],
    [`devices/%2F/${id}/trace`, "SUBACK", "administrator"],
    ["retained", name],
    [`retained?topic=state%2F${id}`, "Download"],
    ["users", name, "administrator"],
    [`users/${id}`, name, "administrator"],
    ["vhosts", name, "administrator"],
    [`vhosts/${id}`, name, "administrator"],
    ["limits", "Vhost limits"],
    ["nodes", "Zone eu-1", "monitoring"],
    ["nodes?tab=shards", "definitions", "monitoring"],
    ["nodes?tab=features", "quorum_queue", "monitoring"],
    ["nodes/warren%40node1", "Listeners", "monitoring"],
    ["definitions", name, "administrator"],
    ["backups", "Restore", "administrator"],
    ["audit", name, "administrator"],
    ["account", "this browser"],
    ["no-such-page", "Page not found"],
  ];
}
