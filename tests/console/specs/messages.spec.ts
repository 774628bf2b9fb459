import { readFileSync } from "node:fs";
import { expect } from "@playwright/test";
import { deadLetter, depth, drain, fill, numbered } from "../support/messages";
import { test } from "../support/test";

test("browsing neither consumes nor reorders messages", async ({ ui, amqp }) => {
  await fill(amqp, "jobs", numbered(60));
  await ui.openAs("guest", "queues/%2F/jobs?tab=messages");
  await ui.click("Next");
  await ui.row("body-55").getByRole("link").click();
  await ui.page.reload();
  await expect(ui.dialog.locator("pre")).toHaveText("body-55");
  expect(await drain(amqp, "jobs")).toEqual(numbered(60));
  await ui.page.reload();
  await expect(ui.dialog).toContainText("no longer ready");
});

test("JSON, binary and large payloads are shown exactly and download whole", async ({
  ui,
  amqp,
  page,
}) => {
  const large = Buffer.alloc(3 * 1024 * 1024, "large ");
  await fill(amqp, "jobs", [
    '{"id":12345678901234567891,"a":"x, {y"}',
    Buffer.from([0xff, 0, 0x41]),
    large,
  ]);
  await ui.openAs("guest", "queues/%2F/jobs?tab=messages");
  for (const [row, text] of [
    ['"id"', '"id": 12345678901234567891, "a": "x, {y"'],
    ["binary", "ff 00 41"],
  ] as const) {
    await ui.row(row).getByRole("link").click();
    await expect(ui.dialog).toContainText(text);
    await page.keyboard.press("Escape");
  }
  // A page holds about a megabyte of messages.
  await ui.click("Next");
  await ui.row("large").getByRole("link").click();
  await expect(ui.dialog).toContainText("First 64 KiB of 3 MiB");
  const [saved] = await Promise.all([page.waitForEvent("download"), ui.click("Download")]);
  expect(readFileSync(await saved.path()).equals(large)).toBe(true);
});

test("messages are taken, discarded and moved", async ({ ui, amqp }) => {
  await fill(amqp, "jobs", numbered(5));
  await fill(amqp, "other", []);
  await ui.openAs("guest", "queues/%2F/jobs?tab=messages");
  await ui.click("Get messages");
  await ui.attempt({ Afterwards: { option: "Acknowledge and remove" } });
  await expect(ui.dialog.locator("pre")).toHaveText("body-0");
  await ui.click("Close dialog");
  await ui.row("body-2").getByRole("checkbox").check();
  await ui.click("Discard");
  await ui.submit();
  await expect(ui.row("body-")).toHaveCount(3);
  await ui.row("body-4").getByRole("checkbox").check();
  await ui.click("Move");
  await ui.attempt({ "Target queue": "missing" });
  await expect(ui.dialog.getByRole("alert")).toContainText("missing");
  await ui.submit({ "Target queue": "other" });
  await ui.click("Move all");
  await ui.submit({ "Target queue": "other" });
  expect(await drain(amqp, "other")).toEqual(["body-4", "body-1", "body-3"]);
  expect(await depth(amqp, "jobs")).toBe(0);
});

test("a dead letter group's actions fit on a phone and name the group @long", async ({
  ui,
  amqp,
}) => {
  await deadLetter(amqp, "jobs", "rejected", ["first"]);
  await ui.page.setViewportSize({ width: 390, height: 850 });
  await ui.openAs("guest", "queues/%2F/dead?tab=dead-letters");
  // The page scrolls down past the queue's problems, but the table must not scroll sideways.
  await expect(ui.card("Problems")).toBeVisible();
  await expect(ui.row("rejected")).toBeVisible();
  await ui.page.evaluate(() => scrollTo(0, document.body.scrollHeight));
  await expect(ui.button("Discard")).toBeInViewport({ ratio: 1 });
  await ui.click("Discard");
  await expect(ui.dialog).toContainText("in “jobs” with the reason “rejected”");
});

test("dead letters are grouped by reason, replayed and discarded", async ({ ui, amqp }) => {
  await deadLetter(amqp, "jobs", "rejected", ["first"]);
  await deadLetter(amqp, "jobs", "expired", ["late"]);
  await deadLetter(amqp, "jobs", "rejected", ["second", "third"]);
  await ui.openAs("guest", "queues/%2F/dead?tab=dead-letters");
  await ui.follow("Browse", ui.row("rejected"));
  await expect(ui.row("jobs")).toHaveText([/first/, /second/, /third/]);
  await ui.row("third").getByRole("checkbox").check();
  await ui.click("Replay");
  await ui.submit();
  await ui.follow("Dead letters");
  await ui.click("Replay", ui.row("rejected"));
  await ui.submit();
  await ui.click("Discard", ui.row("expired"));
  await expect(ui.dialog).toContainText("permanently deletes 1 message");
  await ui.submit();
  await expect(ui.main).toContainText("No dead letters found");
  expect(await drain(amqp, "jobs")).toEqual(["third", "first", "second"]);
});

test("an interrupted replay loses no message and can be continued @long", async ({
  ui,
  amqp,
  page,
}) => {
  const bodies = numbered(12_000);
  await deadLetter(amqp, "jobs", "rejected", bodies);
  await ui.openAs("guest", "queues/%2F/dead?tab=dead-letters");
  await ui.click("Scan more");
  await expect(ui.row("rejected")).toContainText("12,000");
  // The broker processes the first batch, but its response is lost.
  await page.route(
    "**/messages/replay*",
    async (route) => {
      await route.fetch();
      await route.abort();
    },
    { times: 1 },
  );
  await ui.click("Replay");
  await ui.attempt();
  await expect(ui.dialog.getByRole("alert")).toContainText("not responding");
  expect(await depth(amqp, "jobs")).toBeGreaterThan(0);
  expect(await depth(amqp, "dead")).toBeGreaterThan(0);
  await ui.submit();
  expect(await drain(amqp, "jobs")).toEqual(bodies);
});

test("a delayed message is published and cancelled @long", async ({ ui, amqp }) => {
  await ui.openAs("guest", "exchanges");
  await ui.click("Add exchange");
  await ui.submit({ Name: "later", Type: { option: "x-delayed-message" } });
  await ui.click("Publish");
  await ui.click("Delay");
  await ui.submit({ Payload: "reminder one", "Value of x-delay": "3600000" });
  amqp.publish("later", "", Buffer.from("reminder two"), { headers: { "x-delay": 3_600_000 } });
  await amqp.waitForConfirms();
  await ui.open("delayed");
  await ui.follow("Browse", ui.row("later"));
  await ui.row("reminder one").getByRole("checkbox").check();
  await ui.click("Cancel delivery");
  await ui.submit();
  await expect(ui.row("reminder")).toHaveText([/reminder two/]);
});
