// Real broker processes on loopback ports that the kernel chooses.

import { type ChildProcess, spawn } from "node:child_process";
import { once } from "node:events";
import { closeSync, mkdtempSync, openSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { createInterface } from "node:readline";
import { expect } from "@playwright/test";
import amqp from "amqplib";

const WARREN = process.env.WARREN_BIN ?? join(import.meta.dirname, "../../../target/debug/warren");
const LISTENERS = ["amqp", "http", "metrics", "cluster"].flatMap((name) => [
  `--${name}-addr`,
  "127.0.0.1:0",
]);

export class Broker {
  constructor(
    private readonly child: ChildProcess,
    private readonly firstLine: string,
    private readonly prefix: string,
    /** The node's position in its cluster, and the flags with which it was started. */
    readonly origin: { index: number; flags: string[] },
  ) {}

  /** A value of the line that the node prints when it starts, such as an address. */
  printed(key: string): string {
    const value = this.firstLine.match(` ${key}=(\\S+)`)?.[1];
    if (!value) throw new Error(`no ${key} in "${this.firstLine}"`);
    return value;
  }

  get url(): string {
    return `http://${this.printed("http")}${this.prefix}/`;
  }

  /** Calls the HTTP API as an administrator. */
  async api<T = Record<string, unknown>>(method: string, path: string, body?: unknown): Promise<T> {
    const response = await fetch(`${this.url}api/${path}`, {
      method,
      body: JSON.stringify(body),
      headers: {
        Authorization: `Basic ${btoa("guest:guest")}`,
        "Content-Type": "application/json",
      },
    });
    const text = await response.text();
    if (!response.ok) throw new Error(`${method} ${path}: ${response.status} ${text}`);
    return JSON.parse(text || "null");
  }

  async names(list: string): Promise<string[]> {
    return (await this.api<{ name: string }[]>("GET", list)).map(({ name }) => name).sort();
  }

  /** Adds a user whose password is its name, with one pattern for all permissions in the vhost "/". */
  async addUser(name: string, tags: string, pattern = ".*"): Promise<void> {
    await this.api("PUT", `users/${name}`, { password: name, tags });
    await this.api("PUT", `permissions/%2F/${name}`, {
      configure: pattern,
      write: pattern,
      read: pattern,
    });
  }

  async connect(name = "test-client", vhost = "/") {
    const connection = await amqp.connect(
      `amqp://${this.printed("amqp")}/${encodeURIComponent(vhost)}`,
      { noDelay: true, clientProperties: { connection_name: name, product: name } },
    );
    // Every test ends by killing the broker. Errors of an operation still reject its promise.
    connection.on("error", () => {});
    return { connection, channel: await connection.createConfirmChannel() };
  }

  kill(): Promise<void> {
    return kill(this.child);
  }
}

async function kill(child: ChildProcess): Promise<void> {
  if (child.exitCode === null && child.signalCode === null && child.kill("SIGKILL"))
    await once(child, "exit");
}

/** The nodes of one test. */
export class Cluster {
  private readonly directory = mkdtempSync(join(tmpdir(), "warren-console-"));
  private readonly children: ChildProcess[] = [];
  readonly tokenFlags = ["--bootstrap-token-file", join(this.directory, "token")];
  /** Further variables for the nodes that start next. */
  environment: Record<string, string> = {};

  constructor(private readonly prefix: string) {}

  /** Starts the node `warren@nodeN`. Nodes take turns in three zones. */
  async start(flags: string[], index = this.children.length): Promise<Broker> {
    const data = join(this.directory, `node${index + 1}`);
    const prefix = this.prefix && `management.path_prefix = "${this.prefix}"\n`;
    writeFileSync(`${data}.toml`, `${prefix}mqtt.listeners.tcp.default = "127.0.0.1:0"\n`);
    const identity = ["--node-name", `warren@node${index + 1}`, "--zone", `eu-${(index % 3) + 1}`];
    const log = openSync(`${data}.log`, "w");
    const child = spawn(
      WARREN,
      [
        "start",
        "--config",
        `${data}.toml`,
        "--data-dir",
        data,
        ...LISTENERS,
        ...identity,
        ...(flags.includes("--protocols") ? [] : ["--protocols", "mqtt"]),
        ...flags,
      ],
      { stdio: ["ignore", "pipe", log], env: { ...process.env, ...this.environment } },
    );
    closeSync(log);
    this.children[index] = child;
    for await (const line of child.stdout ? createInterface(child.stdout) : []) {
      if (line.includes(" cluster=")) return new Broker(child, line, this.prefix, { index, flags });
    }
    throw new Error(`the node did not start:\n${readFileSync(`${data}.log`, "utf8")}`);
  }

  /** Starts a killed node again, with its data and new ports. */
  restart({ origin }: Broker): Promise<Broker> {
    return this.start(origin.flags, origin.index);
  }

  /** Adds nodes to the cluster of `first`, and waits until the replicas are in place. */
  async grow(first: Broker, count: number): Promise<Broker[]> {
    const added = [];
    while (added.length < count)
      added.push(await this.start([...this.tokenFlags, "--join", first.printed("cluster")]));
    const replicated = async () => {
      const { settled, shards } = await first.api<{
        settled: boolean;
        shards: { replicas: unknown[] }[];
      }>("GET", "cluster");
      return settled && shards.every((shard) => shard.replicas.length >= 3);
    };
    await expect.poll(replicated, { timeout: 200_000 }).toBe(true);
    return added;
  }

  async stop(): Promise<void> {
    await Promise.all(this.children.map(kill));
    rmSync(this.directory, { recursive: true });
  }
}
