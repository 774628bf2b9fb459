// Publishes, consumes and makes a request with rhea, which reconnects by itself.
// The argument lists the nodes' addresses. The caller kills the first node after `ready`, and sends a line.
const assert = require("node:assert/strict");
const { once } = require("node:events");
const rhea = require("rhea");

const nodes = process.argv[2].split(",").map((node) => node.split(":"));
let attempts = 0;
const connection = rhea.connect({
  username: "guest",
  password: "guest",
  connection_details() {
    const [host, port] = nodes[attempts++ % nodes.length];
    return { host, port };
  },
});
connection.on("disconnected", () => {});
const sender = connection.open_sender({ target: {} });
const orders = connection.open_receiver({ source: "/queues/orders", autoaccept: false });
const accepted = new Set();
let wanted = 10;
orders.on("message", ({ message, delivery }) => {
  // The other orders are still unsettled when the node is killed.
  if (accepted.size < wanted) {
    accepted.add(message.body);
    delivery.accept();
  }
});

async function send(message) {
  while (!sender.sendable()) await once(sender, "sendable");
  sender.send(message);
  await once(sender, "accepted");
}

async function run(first) {
  for (let body = first; body < first + 20; body++) await send({ to: "/queues/orders", durable: true, body });
  while (accepted.size < wanted) await once(orders, "message");

  const to = `/queues/requests-${first}`;
  const replies = connection.open_receiver({ source: { dynamic: true } });
  await once(replies, "receiver_open");
  await send({ to, message_id: first + 1, reply_to: replies.source.address, body: "ping" });
  const [{ message: request }] = await once(connection.open_receiver(to), "message");
  const response = { to: request.reply_to, correlation_id: request.message_id, body: request.body.toUpperCase() };
  const [[{ message: reply }]] = await Promise.all([once(replies, "message"), send(response)]);
  assert.deepEqual([reply.correlation_id, reply.body], [first + 1, "PING"]);
}

async function main() {
  await run(0);
  const reconnected = once(sender, "sender_open");
  wanted = 40;
  console.log("ready");
  await Promise.all([once(process.stdin, "data"), reconnected]);
  await run(20);
  assert.deepEqual(accepted, new Set(Array(40).keys()));
  console.log('{"errors": []}');
  process.exit(0);
}

main();
