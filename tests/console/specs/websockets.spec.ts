// The web page of the manual's chapter on WebSockets.

import { once } from "node:events";
import { readFileSync } from "node:fs";
import { createServer } from "node:http";
import type { AddressInfo } from "node:net";
import { join } from "node:path";
import { expect } from "@playwright/test";
import { test } from "../support/test";

const MANUAL = join(import.meta.dirname, "../../../docs/develop/websockets.md");

test("the manual's chat page shows STOMP and AMQP messages as text", async ({ cluster, page }) => {
  cluster.environment = { WARREN_WEB_STOMP_TCP_PORT: "0" };
  const broker = await cluster.start(["--protocols", "web-stomp"]);
  const example = readFileSync(MANUAL, "utf8").match(/```html.*?\n(.*?)```/s)?.[1] ?? "";
  const html = example.replace("127.0.0.1:15674", broker.printed("web_stomp"));
  expect(html).not.toBe(example);
  const server = createServer((_, response) => response.end(html)).listen(0, "127.0.0.1");
  await once(server, "listening");
  try {
    await page.goto(`http://127.0.0.1:${(server.address() as AddressInfo).port}/`);
    await page.getByLabel("Message").fill("Grüße");
    await page.keyboard.press("Enter");
    await expect(page.getByRole("listitem")).toHaveText(["Grüße"]);

    const { channel } = await broker.connect();
    channel.publish("amq.topic", "chat", Buffer.from("<b>Hello</b>"));
    await expect(page.getByRole("listitem")).toHaveText(["Grüße", "<b>Hello</b>"]);
  } finally {
    server.close();
  }
});
