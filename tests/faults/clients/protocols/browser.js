// Runs page.js in Chromium. The arguments list the nodes' addresses for MQTT and for STOMP.
//
// It prints `ready` when messages flow. The caller then kills the first node and sends a line, and
// this program prints its report as JSON.

import { once } from "node:events";
import { createServer } from "node:http";
import { chromium } from "playwright-core";

const SCRIPTS = [
  "node_modules/mqtt/dist/mqtt.min.js",
  "node_modules/@stomp/stompjs/bundles/stomp.umd.js",
  "page.js",
];

const urls = process.argv.slice(2).map((list) => list.split(",").map((it) => `ws://${it}/ws`));
// `guest` can log in only from a page that is served over loopback.
const server = createServer((_, response) => {
  response.setHeader("content-type", "text/html").end("<!doctype html><title>Clients</title>");
});
await once(server.listen(0, "127.0.0.1"), "listening");
const browser = await chromium.launch({
  executablePath: process.env.CHROMIUM,
  args: ["--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1"],
});
try {
  const page = await browser.newPage();
  page.on("console", (message) => console.error(message.text()));
  page.on("pageerror", (error) => console.error(error));
  await page.goto(`http://127.0.0.1:${server.address().port}/`);
  for (const path of SCRIPTS) await page.addScriptTag({ path });
  await page.evaluate((urls) => window.start(...urls), urls);
  console.log("ready");
  await once(process.stdin, "readable");
  console.log(JSON.stringify(await page.evaluate(() => window.finish())));
} finally {
  await browser.close();
  server.close();
  process.stdin.destroy();
}
