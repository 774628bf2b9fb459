// A minimal MQTT 3.1.1 client with a persistent session. It awaits each response before it continues.

import { connect, type Socket } from "node:net";
import type { Broker } from "./broker";

const [CONNECT, RETAINED_PUBLISH, SUBSCRIBE, DISCONNECT] = [0x10, 0x33, 0x82, 0xe0];
const PUBLISH_TYPE = 3;
const PACKET_ID = Buffer.of(0, 1);

function text(value: string): Buffer {
  const bytes = Buffer.from(value);
  return Buffer.concat([Buffer.of(bytes.length >> 8, bytes.length & 0xff), bytes]);
}

/** The body must be shorter than 16 KiB. */
function packet(header: number, ...parts: Buffer[]): Buffer {
  const body = Buffer.concat(parts);
  const length = body.length < 128 ? [body.length] : [(body.length % 128) + 128, body.length >> 7];
  return Buffer.concat([Buffer.of(header, ...length), body]);
}

export class Device {
  readonly closed: Promise<unknown>;
  private received = Buffer.alloc(0);
  private onResponse = (_body: Buffer) => {};

  private constructor(private readonly socket: Socket) {
    this.closed = new Promise((resolve) => socket.on("close", resolve));
    // Every test ends by killing the broker. A pending request still fails through `closed`.
    socket.on("error", () => {});
    socket.on("data", (data) => this.receive(data));
  }

  /** `will` is both the topic and the payload of the will. Throws if the broker refuses the client. */
  static async connect(broker: Broker, id: string, { will = "" } = {}): Promise<Device> {
    const [host, port] = broker.printed("mqtt").split(":");
    const device = new Device(connect({ host, port: Number(port), noDelay: true }));
    const header = Buffer.of(4, will ? 0xc4 : 0xc0, 0, 0);
    const fields = [id, ...(will ? [will, will] : []), "guest", "guest"].map(text);
    const [, code] = await device.request(packet(CONNECT, text("MQTT"), header, ...fields));
    if (code !== 0) throw new Error(`refused with code ${code}`);
    return device;
  }

  async subscribe(filter: string): Promise<void> {
    const [, , qos] = await this.request(packet(SUBSCRIBE, PACKET_ID, text(filter), Buffer.of(1)));
    if (qos !== 1) throw new Error(`the subscription was answered with ${qos}`);
  }

  async retain(topic: string, payload: string | Buffer): Promise<void> {
    await this.request(packet(RETAINED_PUBLISH, text(topic), PACKET_ID, Buffer.from(payload)));
  }

  async disconnect(): Promise<void> {
    this.socket.write(packet(DISCONNECT));
    await this.closed;
  }

  private request(bytes: Buffer): Promise<Buffer> {
    return new Promise((resolve, reject) => {
      this.onResponse = resolve;
      void this.closed.then(() => reject(new Error("the connection was closed")));
      this.socket.write(bytes);
    });
  }

  /** Ignores deliveries, which therefore stay unacknowledged. */
  private receive(data: Buffer): void {
    this.received = Buffer.concat([this.received, data]);
    for (;;) {
      const [header = 0, low = 0, high = 0] = this.received;
      const [start, length] = low < 128 ? [2, low] : [3, low - 128 + high * 128];
      if (this.received.length < start + length) return;
      if (header >> 4 !== PUBLISH_TYPE)
        this.onResponse(this.received.subarray(start, start + length));
      this.received = this.received.subarray(start + length);
    }
  }
}
