import { expect } from "@playwright/test";
import { fill } from "../support/messages";
import { test } from "../support/test";

test("search and dialogs work with the keyboard only", async ({ ui, page, amqp }) => {
  await fill(amqp, "invoices", []);
  await fill(amqp, "invoices.late", []);
  await ui.openAs("guest", "");
  await ui.expectLoaded();
  await page.keyboard.press("Tab");
  await page.keyboard.press("Enter");
  await expect(ui.main).toBeFocused();
  await page.keyboard.press("Control+k");
  await page.keyboard.type("invo");
  await expect(ui.dialog.getByRole("option")).toHaveCount(2);
  await ui.expectAccessible();
  await page.keyboard.press("ArrowDown");
  await page.keyboard.press("Enter");
  await expect(ui.title).toHaveText("invoices.late");
  await ui.button("Publish").press("Enter");
  await expect(ui.dialog.getByLabel("Payload")).toBeFocused();
  await page.keyboard.press("Escape");
  await expect(ui.button("Publish")).toBeFocused();
});

test("the phone menu navigates, and the chosen theme survives a reload @long", async ({
  ui,
  page,
}) => {
  await page.setViewportSize({ width: 360, height: 740 });
  await ui.openAs("guest", "");
  await ui.click("Menu");
  await ui.click("Use the dark theme");
  await ui.follow("Exchanges", ui.dialog);
  await expect(ui.dialog).toBeHidden();
  await page.reload();
  await expect(ui.title).toHaveText("Exchanges");
  await expect(page.locator("html")).toHaveCSS("color-scheme", "dark");
});

test("a purge without a response warns that it can still take effect @long", async ({
  ui,
  page,
  amqp,
}) => {
  await fill(amqp, "jobs", []);
  await page.clock.install();
  await page.route("**/contents*", () => {});
  await ui.openAs("guest", "queues/%2F/jobs");
  await ui.click("Purge");
  await ui.attempt();
  await expect(ui.button("Working…")).toBeVisible();
  await page.clock.runFor(9000);
  await expect(ui.dialog).toContainText("can take effect after you close");
});

test("a slow or dead node marks the figures as stale", async ({ ui, broker, page }) => {
  await page.clock.install();
  await ui.openAs("guest", "");
  await ui.expectLoaded();
  const banner = page.getByRole("banner");
  await page.route("**/api/problems*", () => {});
  await ui.click("Refresh now");
  await page.clock.fastForward(5000);
  await expect(banner).toContainText(/stale data.*slow to respond/);
  await page.unroute("**/api/problems*");
  await ui.click("Refresh now");
  await expect(banner).not.toContainText("stale");

  // Data that is not polled must also recover without the user's help.
  await page.route("**/api/vhosts*", (route) => route.fulfill({ status: 502, body: "<html>" }));
  await ui.click("Refresh now");
  await expect(banner).toContainText(/stale data.*502/);
  await page.unroute("**/api/vhosts*");
  await expect(banner).not.toContainText("stale");
  await page.getByLabel("Refresh interval").selectOption("Paused");
  await expect(banner).toContainText("Live updates are paused");

  await broker.kill();
  await ui.click("Refresh now");
  await expect(banner).toContainText(/stale data.*not responding/);
  await expect(ui.main).not.toContainText("No problems found");
  await expect(banner).toContainText("Health unknown");
  await expect(ui.stat("Queues")).toHaveText("0");
  await ui.open("queues");
  await expect(ui.main).toContainText("Could not load the data");
});
