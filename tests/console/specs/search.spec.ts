import { expect } from "@playwright/test";
import type { ConfirmChannel } from "amqplib";
import { deadLetter, depth, fill, numbered } from "../support/messages";
import { test } from "../support/test";

async function append(channel: ConfirmChannel, bodies: string[]) {
  await channel.assertQueue("log", { arguments: { "x-queue-type": "stream" } });
  for (const body of bodies) channel.sendToQueue("log", Buffer.from(body));
  await channel.waitForConfirms();
}

test("a search continues over several requests and leaves the queue unchanged", async ({
  ui,
  amqp,
  page,
}) => {
  await fill(amqp, "jobs", numbered(12_000));
  amqp.sendToQueue("jobs", Buffer.from("a Needle & more"), { headers: { tenant: "acme" } });
  await amqp.waitForConfirms();
  await ui.openAs("guest", "queues/%2F/jobs?tab=search");
  await ui.fill({ Text: "needle &" }, ui.main);
  await ui.click("Search", ui.main);
  await expect(ui.main).toContainText("Finished. Found 1 in 12,001 messages");
  await ui.row("Needle").getByRole("link").click();
  await expect(ui.dialog).toContainText("tenant: acme");
  await page.keyboard.press("Escape");

  await ui.fill({ Text: "", Header: "tenant", "Header value": "other" }, ui.main);
  await ui.click("Search", ui.main);
  await expect(ui.main).toContainText("Finished. Found 0 in 12,001 messages");

  await ui.open("queues/%2F/jobs?tab=search&text=body");
  await expect(ui.main).toContainText("Paused. Found 50 in 50 messages");
  await ui.click("Continue");
  await expect(ui.main).toContainText("Paused. Found 100 in 100 messages");
  expect(await depth(amqp, "jobs")).toBe(12_001);
});

test("the matches of a stream are copied to a queue @long", async ({ ui, amqp }) => {
  await append(amqp, ["paid 1", "shipped 1", "paid 2"]);
  await amqp.assertQueue("jobs");
  await ui.openAs("guest", "queues/%2F/log?tab=search&text=paid");
  await ui.click("Copy to queue", ui.main);
  await ui.fill({ "Target queue": "jobs" }, ui.dialog);
  await ui.click("Copy messages", ui.dialog);
  await expect.poll(() => depth(amqp, "jobs")).toBe(2);
});

test("a stream shows its newest messages and follows new ones", async ({ ui, amqp }) => {
  await append(amqp, numbered(300));
  await ui.openAs("guest", "queues/%2F/log?tab=messages");
  await ui.click("Newest");
  await expect(ui.row("body-").last()).toContainText("body-299");
  await ui.follow("Live tail");
  await expect(ui.row("body-").first()).toContainText("body-299");
  await append(amqp, ["body-new"]);
  await expect(ui.row("body-").first()).toContainText("body-new");

  await ui.click("Pause");
  await append(amqp, numbered(60));
  await ui.click("Resume");
  await expect(ui.main).toContainText("Skipped 10 messages");
  await ui.fill({ Text: "new" }, ui.main);
  await ui.click("Filter");
  await expect(ui.row("body-")).toHaveText([/body-new/]);
});

test("a source queue links to its dead letters, whose history is a table @long", async ({
  ui,
  amqp,
}) => {
  await deadLetter(amqp, "jobs", "rejected", ["first"]);
  await ui.openAs("guest", "queues/%2F/jobs?tab=dead-letters");
  await ui.follow("dead");
  await ui.follow("Browse", ui.row("rejected"));
  await ui.row("first").getByRole("link").click();
  await expect(ui.row("rejected", ui.dialog)).toContainText(/jobs.*\d{4}-\d\d-\d\d \d\d:/);
});

test("a search reports the messages that retention removed ahead of it @long", async ({
  ui,
  amqp,
  broker,
}) => {
  await append(amqp, numbered(300));
  await ui.openAs("guest", "queues/%2F/log?tab=search&text=body");
  await expect(ui.main).toContainText("Paused. Found 50");
  await append(amqp, ["x".repeat(1000)]);
  await broker.api("PUT", "policies/%2F/short", {
    pattern: "log",
    definition: { "max-length-bytes": 500 },
  });
  await expect
    .poll(() => broker.api("GET", "queues/%2F/log/offsets"))
    .toMatchObject({ first_offset: 300 });
  await ui.click("Continue");
  await expect(ui.main).toContainText("retention removed 250 messages");
});

test("a live tail can start again after its stream was replaced @long", async ({ ui, amqp }) => {
  await append(amqp, ["body-old"]);
  await ui.openAs("guest", "queues/%2F/log?tab=live-tail");
  await expect(ui.row("body-")).toHaveText([/body-old/]);
  // A refresh between the deletion and the declaration would replace the whole page.
  await ui.page.route("**/api/queues/%2F/log?*", (route) => route.abort());
  await amqp.deleteQueue("log");
  await append(amqp, ["body-new"]);
  await ui.click("Start again");
  await expect(ui.row("body-")).toHaveText([/body-new/]);
});

test("a live tail distinguishes a silent stream from an empty one @long", async ({
  ui,
  amqp,
  page,
}) => {
  await append(amqp, []);
  await page.route("**/messages/search?*", (route) => route.abort());
  await ui.openAs("guest", "queues/%2F/log?tab=live-tail");
  await expect(ui.main).toContainText("has not responded");
  await page.unroute("**/messages/search?*");
  await expect(ui.main).toContainText("Waiting for messages");
});
