// Fixtures. Each test has its own broker, and fails on a script error, a violation of the content
// security policy, or a request outside the console's URL.

import { basename, join } from "node:path";
import { test as base, expect } from "@playwright/test";
import type { ConfirmChannel } from "amqplib";
import { type Broker, Cluster } from "./broker";
import { Ui } from "./ui";

const DIST = join(import.meta.dirname, "../../../broker/console/dist");

interface Fixtures {
  pathPrefix: string;
  cluster: Cluster;
  broker: Broker;
  amqp: ConfirmChannel;
  ui: Ui;
}

export const test = base.extend<Fixtures>({
  pathPrefix: ["", { option: true }],
  cluster: async ({ pathPrefix }, use) => {
    const cluster = new Cluster(pathPrefix);
    await use(cluster);
    await cluster.stop();
  },
  broker: async ({ cluster }, use) => use(await cluster.start(cluster.tokenFlags)),
  amqp: async ({ broker }, use) => use((await broker.connect()).channel),
  ui: async ({ page, broker }, use) => {
    const faults: string[] = [];
    page.on("pageerror", (error) => faults.push(String(error.stack)));
    page.on("console", (message) => {
      if (message.text().includes("Content Security Policy")) faults.push(message.text());
    });
    page.on("request", (request) => {
      if (!`${request.url()}/`.startsWith(broker.url)) faults.push(`request to ${request.url()}`);
    });
    await page.addInitScript(() => localStorage.setItem("warren.refresh", "2"));
    // Tests a new bundle without rebuilding the broker.
    if (process.env.CONSOLE_FROM_DISK) {
      await page.route("**/app.{js,css}", (route) =>
        route.fulfill({ path: join(DIST, basename(route.request().url())) }),
      );
    }
    await use(new Ui(page, broker.url, Boolean(process.env.CONSOLE_LONG)));
    expect(faults).toEqual([]);
  },
});
