// MQTT.js and stomp.js each send numbers to themselves, and rely on their own reconnection.
// Every confirmed number must arrive. At QoS 2, every number must arrive exactly once.

const LIMIT_MS = 100_000;
const PERIOD_MS = 50;
const RECONNECT_MS = 200;
/** The number of messages before the failure, and again after the reconnect. */
const BATCH = 20;

const errors = [];

class Flow {
  connections = 0;
  sent = 0;
  confirmed = [];
  received = [];

  constructor(name) {
    this.name = name;
  }

  async until(goal, isReached) {
    const deadline = Date.now() + LIMIT_MS;
    while (!isReached()) {
      if (Date.now() > deadline) throw new Error(`waited for ${goal}: ${JSON.stringify(this)}`);
      await new Promise((resolve) => setTimeout(resolve, PERIOD_MS));
    }
  }

  async start(client, send) {
    this.timer = setInterval(() => client.connected && send(this.sent++), PERIOD_MS);
    await this.until("the first messages", () => this.received.length >= BATCH);
    if (this.connections !== 1) errors.push(`${this.name} has left the first node too early`);
  }

  async finish() {
    await this.until("a reconnect", () => this.connections > 1);
    const last = this.sent + BATCH;
    await this.until("new confirms", () => this.confirmed.some((it) => it >= last));
    clearInterval(this.timer);
    await this.until("all messages", () =>
      this.confirmed.every((it) => this.received.includes(it)),
    );
  }
}

const mqttFlow = new Flow("MQTT.js");
const stompFlow = new Flow("stomp.js");

function rotation(urls) {
  let attempt = 0;
  return () => urls[attempt++ % urls.length];
}

async function startMqtt(flow, urls) {
  const client = mqtt.connect(urls[0], {
    transformWsUrl: rotation(urls),
    protocolVersion: 5,
    clientId: "browser",
    username: "guest",
    password: "guest",
    clean: false,
    properties: { sessionExpiryInterval: 3600 },
    // The session must keep the subscription.
    resubscribe: false,
    reconnectPeriod: RECONNECT_MS,
    reconnectOnConnackError: true,
  });
  client.on("connect", ({ sessionPresent }) => {
    if (flow.connections++ > 0 && !sessionPresent) errors.push("the MQTT session is lost");
  });
  client.on("error", (error) => console.log(`MQTT.js: ${error}`));
  client.on("message", (_, body) => flow.received.push(Number(body.toString())));
  await flow.until("a connection", () => flow.connections > 0);
  await client.subscribeAsync("browser/mqtt", { qos: 2 });
  await flow.start(client, (number) => {
    client.publish("browser/mqtt", String(number), { qos: 2 }, (error) => {
      if (!error) flow.confirmed.push(number);
    });
  });
}

async function startStomp(flow, urls) {
  const [destination, nextUrl] = ["/queue/browser", rotation(urls)];
  const receive = (message) => {
    flow.received.push(Number(message.body));
    message.ack();
  };
  const client = new StompJs.Client({
    connectHeaders: { login: "guest", passcode: "guest" },
    reconnectDelay: RECONNECT_MS,
    beforeConnect: () => client.configure({ brokerURL: nextUrl() }),
    onConnect: () => {
      flow.connections++;
      client.subscribe(destination, receive, { ack: "client-individual" });
    },
    onUnhandledReceipt: (frame) => flow.confirmed.push(Number(frame.headers["receipt-id"])),
    onStompError: (frame) => console.log(`stomp.js: ${frame.headers.message}: ${frame.body}`),
  });
  client.activate();
  await flow.start(client, (number) => {
    const body = String(number);
    client.publish({ destination, body, headers: { persistent: "true", receipt: body } });
  });
}

window.start = (mqttUrls, stompUrls) =>
  Promise.all([startMqtt(mqttFlow, mqttUrls), startStomp(stompFlow, stompUrls)]);

window.finish = async () => {
  await Promise.all([mqttFlow.finish(), stompFlow.finish()]);
  const { sent, received } = mqttFlow;
  await mqttFlow.until("all messages at QoS 2", () => new Set(received).size >= sent);
  if (received.length > sent) errors.push(`MQTT.js has received duplicates: ${received}`);
  return { errors, mqtt: received.length, stomp: stompFlow.received.length };
};
