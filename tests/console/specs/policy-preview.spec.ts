import { expect } from "@playwright/test";
import { depth, fill, numbered } from "../support/messages";
import { test } from "../support/test";

const MARKUP = "s<img src=x class=planted>";

test("a policy shows its loss before it is saved, and the queue shows it afterwards", async ({
  ui,
  broker,
  amqp,
  page,
}) => {
  await fill(amqp, "analytics", numbered(1200));
  await fill(amqp, MARKUP, numbered(3));
  await fill(amqp, "other", numbered(200));
  await ui.openAs("guest", "policies");
  await ui.click("Add policy");
  await ui.click("Max length");
  await ui.attempt({ Name: "short", Pattern: "s", "Value of max-length": "100" });
  await expect(ui.dialog).toContainText("permanently deletes 1,100 messages");
  await expect(ui.row("max-length", ui.dialog)).toContainText(["analytics", MARKUP]);
  await expect(page.locator(".planted")).toHaveCount(0);

  await ui.click("Change the policy");
  await ui.attempt({ "Value of max-length": "1000" });
  await expect(ui.dialog).toContainText("permanently deletes 200 messages");
  await page.setViewportSize({ width: 1440, height: 360 });
  await expect(ui.dialog.getByRole("checkbox")).toBeInViewport({ ratio: 1 });
  await ui.click("Save");
  await expect(ui.dialog.locator("input:invalid")).toBeFocused();
  expect(await broker.names("policies")).toEqual([]);
  expect(await depth(amqp, "analytics")).toBe(1200);

  await ui.submit({ "I accept this loss": true });
  await ui.open("queues/%2F/analytics");
  await expect(ui.stat("Discarded")).toHaveText("200");
  await expect(ui.row("maxlen", ui.card("Discarded messages"))).toContainText("200");
});

test("a policy is not saved if its queue has outgrown the preview", async ({
  ui,
  broker,
  amqp,
}) => {
  await fill(amqp, "jobs", []);
  await ui.openAs("guest", "policies");
  await ui.click("Add policy");
  await ui.click("Max length");
  await ui.attempt({ Name: "short", Pattern: "jobs", "Value of max-length": "2" });
  await expect(ui.dialog).toContainText("No message is removed immediately");
  await fill(amqp, "jobs", numbered(5));
  await ui.click("Save");
  await expect(ui.dialog).toContainText("permanently deletes 3 messages");
  await fill(amqp, "jobs", numbered(100));
  await ui.attempt({ "I accept this loss": true });
  await expect(ui.dialog).toContainText("permanently deletes 103 messages");
  await expect(ui.dialog.getByRole("checkbox")).not.toBeChecked();
  expect(await broker.names("policies")).toEqual([]);
});

test("deleting a policy shows the loss that the next policy causes @long", async ({
  ui,
  broker,
  amqp,
}) => {
  for (const [name, priority, length] of [
    ["generous", 1, 100],
    ["short", 0, 1],
  ] as const) {
    const policy = { pattern: "jobs", priority, definition: { "max-length": length } };
    await broker.api("PUT", `policies/%2F/${name}`, policy);
  }
  await fill(amqp, "jobs", numbered(5));
  await ui.openAs("guest", "policies");
  await ui.click("Delete", ui.row("generous"));
  await expect(ui.dialog).toContainText("permanently deletes 4 messages");
  await expect(ui.row("jobs", ui.dialog)).toContainText("The policy “short” applies");
  await fill(amqp, "jobs", numbered(50));
  await ui.attempt({ "I accept this loss": true });
  await expect(ui.dialog).toContainText("permanently deletes 54 messages");
  expect(await depth(amqp, "jobs")).toBe(55);
  await ui.submit({ "I accept this loss": true });
  await expect.poll(() => depth(amqp, "jobs")).toBe(1);
});
