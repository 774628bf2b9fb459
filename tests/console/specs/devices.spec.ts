import { readFile } from "node:fs/promises";
import { expect, type Page } from "@playwright/test";
import { numbered } from "../support/messages";
import { Device } from "../support/mqtt";
import { test } from "../support/test";
import type { Ui } from "../support/ui";

const rows = (ui: Ui) => ui.main.locator("tbody tr");

async function downloaded(page: Page, ui: Ui): Promise<Buffer> {
  const [file] = await Promise.all([page.waitForEvent("download"), ui.click("Download")]);
  return readFile(await file.path());
}

test("devices are found by id, topic and state, disconnected, and their sessions ended", async ({
  ui,
  broker,
}) => {
  const display = await Device.connect(broker, "hall/display");
  await display.subscribe("plant/+/state");
  await display.disconnect();
  const meter = await Device.connect(broker, "meter-17", { will: "status/gone" });
  await meter.subscribe("commands/#");
  await meter.retain("plant/1/state", "on");
  await ui.openAs("guest", "devices");
  await expect(rows(ui)).toHaveText([/display.*offline.*plant\/\+\/state10No/, /connected.*Yes/]);
  await ui.fill({ "Client id": "ter" }, ui.main);
  await expect(rows(ui)).toHaveText([/meter-17/]);
  await ui.fill({ "Client id": "", "Subscribed topic": "plant/7/#" }, ui.main);
  await expect(rows(ui)).toHaveText([/display/]);
  await ui.open("devices?connected=false");
  await expect(rows(ui)).toHaveText([/display/]);

  await ui.open("connections?filter=ter-17");
  await ui.follow("meter-17");
  await ui.follow("Open device");
  await expect(ui.card("Subscriptions")).toContainText("commands/#");
  await expect(ui.card("Will")).toContainText("status/gone");
  await ui.click("Disconnect");
  await ui.submit();
  await meter.closed;
  await expect(ui.card("Connection")).toContainText("offline");

  await ui.open("queues/%2F/mqtt-subscription-hall%2Fdisplayqos1");
  await ui.follow("Open device");
  await ui.click("End session");
  await expect(ui.dialog).toContainText("deletes 1 subscription and 1 message");
  await ui.submit();
  await expect(rows(ui)).toHaveText([/meter-17/]);
});

test("a trace shows a ban's effect and downloads, and a lifted ban admits the client", async ({
  ui,
  broker,
  page,
}) => {
  const meter = await Device.connect(broker, "meter-17");
  await ui.openAs("guest", "devices/%2F/meter-17");
  await ui.click("Trace");
  await ui.submit();
  await expect(ui.main).toContainText("Waiting for packets");
  await meter.subscribe("commands/#");
  await expect(rows(ui)).toHaveText([/SUBACK/, /SUBSCRIBE.*commands\/#/]);
  await ui.follow("Open device");
  await ui.click("Ban");
  await ui.submit({ Reason: "floods" });
  await meter.closed;
  await expect(Device.connect(broker, "meter-17")).rejects.toThrow("refused");
  await page.goBack();
  await expect(ui.row("CONNACK")).toHaveCount(1);
  const { packets } = JSON.parse(String(await downloaded(page, ui)));
  expect(packets.slice(0, 2)).toMatchObject([{ type: "SUBSCRIBE" }, { type: "SUBACK" }]);
  await ui.click("Delete");
  await ui.submit();
  await expect(ui.main).toContainText("No traces");
  await ui.follow("Bans");
  await ui.click("Lift", ui.row("floods"));
  await expect(ui.main).toContainText("No bans");
  await Device.connect(broker, "meter-17");
});

test("retained messages are browsed by filter, downloaded and deleted", async ({
  ui,
  broker,
  page,
}) => {
  const device = await Device.connect(broker, "publisher");
  const binary = Buffer.of(0xff, 0, 1);
  await device.retain("fw/v1.2.3/url", binary);
  for (const topic of ["plant/1/a", "plant/1/b", "plant/2/a"]) await device.retain(topic, "on");
  await ui.openAs("guest", "queues/%2F/amq.mqtt.retained");
  await ui.follow("fw/v1.2.3/url");
  await expect(ui.dialog).toContainText("ff 00 01");
  expect(await downloaded(page, ui)).toEqual(binary);
  await ui.click("Close dialog");
  await ui.click("Delete", ui.row("fw/"));
  await ui.submit();
  await ui.fill({ "Topic filter": "plant/1/#" }, ui.main);
  await expect(rows(ui)).toHaveText([/plant\/1\/a/, /plant\/1\/b/]);
  await ui.click("Delete all matches");
  await ui.submit({ "Type “plant/1/#” to confirm": "plant/1/#" });
  expect(await broker.api("GET", "mqtt/%2F/retained")).toMatchObject({
    messages: [{ topic: "plant/2/a" }],
  });
});

test("searches and deletions continue after a response that ran out of time @long", async ({
  ui,
  broker,
  page,
}) => {
  const device = await Device.connect(broker, "publisher");
  for (const name of numbered(60)) await device.retain(`plant/${name}`, name);
  await page.route(
    ({ pathname, searchParams }) => pathname.endsWith("/retained") && !searchParams.has("after"),
    (route) => route.fulfill({ json: { messages: [], total: 60, deleted: 0, next: "a" } }),
  );
  await ui.openAs("guest", "retained?filter=plant%2F%2B");
  await expect(rows(ui)).toHaveCount(50);
  await ui.click("Next");
  await expect(rows(ui)).toHaveCount(10);
  await ui.click("Delete all matches");
  await ui.submit({ "Type “plant/+” to confirm": "plant/+" });
  await expect(page.getByText("Deleted 60 retained messages.")).toBeVisible();
});

test("a backlog and a last contact that are unknown are not shown as 0 @long", async ({
  ui,
  broker,
  page,
}) => {
  await (await Device.connect(broker, "meter-17")).subscribe("commands/#");
  const known = await broker.api("GET", "mqtt/%2F/clients/meter-17");
  const json = { ...known, messages_ready: null, last_contact_ms: null, connection: null };
  await page.route("**/api/mqtt/*/clients/*", (route) => route.fulfill({ json }));
  await ui.openAs("guest", "devices/%2F/meter-17");
  await expect(ui.stat("Backlog")).toHaveText("–");
  await expect(ui.stat("Last contact")).toHaveText("–");
  await expect(ui.card("Connection")).toContainText("has not reported this connection");
  await ui.click("End session");
  await expect(ui.dialog).toContainText("an unknown number of messages");
});

test("a trace adds each packet once, also during a pause, and starts empty if replaced @long", async ({
  ui,
  broker,
}) => {
  await ui.openAs("guest", "devices?tab=traces");
  await ui.click("Trace a client");
  await ui.submit({ "Client id": "meter-17" });
  const meter = await Device.connect(broker, "meter-17");
  await expect(rows(ui)).toHaveText([/CONNACK/, /CONNECT/]);
  await ui.click("Pause");
  await meter.subscribe("commands/#");
  await ui.click("Resume");
  await expect(rows(ui)).toHaveText([/SUBACK/, /SUBSCRIBE/, /CONNACK/, /CONNECT/]);
  await ui.click("Start again");
  await ui.submit();
  await expect(ui.main).toContainText("Waiting for packets");
  await meter.retain("state", "on");
  await expect(rows(ui)).toHaveText([/PUBACK/, /PUBLISH/]);
});

test("a pattern bans all matching clients and no other @long", async ({ ui, broker }) => {
  await ui.openAs("guest", "devices?tab=bans");
  await ui.click("Add ban");
  await ui.submit({ "Ban by": { option: "client-id-pattern" }, "Client id pattern": "meter/*" });
  await expect(Device.connect(broker, "meter/1")).rejects.toThrow("refused");
  await Device.connect(broker, "display/1");
  await ui.click("Lift", ui.row("meter/*"));
  await expect(ui.main).toContainText("No bans");
});
