import { expect } from "@playwright/test";
import { test } from "../support/test";
import { populate } from "../support/views";

const MARKUP = `"'><img src=x class=planted onerror=alert(1)><script class=planted>alert(2)</script>`;

test("markup in every field stays text on every page", async ({ ui, broker, page }) => {
  const views = await populate(broker, MARKUP);
  await ui.openAs("guest", "");
  for (const [path, text] of views) {
    await ui.open(path);
    await expect(ui.main, path).toContainText(text.slice(0, 60));
    await ui.expectLoaded();
    await expect(page.locator(".planted")).toHaveCount(0);
  }
  await page.keyboard.press("Control+k");
  await page.keyboard.insertText(MARKUP);
  await ui.dialog
    .getByRole("option", { name: /queue$/ })
    .first()
    .click();
  await expect(ui.title).toHaveText(MARKUP);
  await ui.click("Delete");
  await expect(ui.dialog).toContainText(MARKUP);
  await expect(page.locator(".planted")).toHaveCount(0);
  await ui.submit();
  expect(await broker.names("queues")).toEqual(["dead", `mqtt-subscription-${MARKUP}qos1`]);
});

for (const tag of ["management", "monitoring"]) {
  test(`every page works or names the missing permission for a ${tag} user @long`, async ({
    ui,
    broker,
  }) => {
    const views = await populate(broker, "orders");
    await broker.addUser("ada", tag);
    await ui.openAs("ada", "");
    for (const [path, text, needs = tag] of views) {
      await ui.open(path);
      await expect(ui.main, path).toContainText(needs === tag ? text : "Permission required");
      if (needs === tag) await ui.expectLoaded();
      await expect(
        ui.main.getByRole("button", { name: /^(Add policy|Set vhost limit|Add node|Drain)$/ }),
      ).toHaveCount(0);
    }
    await expect(ui.page.getByRole("link", { name: "Users" })).toHaveCount(0);
  });
}

for (const [colorScheme, width] of [
  ["light", 1440],
  ["dark", 1440],
  ["light", 360],
] as const) {
  test(`every page is accessible in the ${colorScheme} theme at ${width} pixels @long`, async ({
    ui,
    broker,
    page,
  }, info) => {
    test.slow();
    await page.emulateMedia({ colorScheme });
    await page.setViewportSize({ width, height: 900 });
    const views = await populate(broker, "orders");
    await ui.open("");
    await ui.expectLoaded();
    await ui.expectAccessible();
    await ui.logIn("guest");
    for (const [index, [path, text]] of views.entries()) {
      await ui.open(path);
      await expect(ui.main, path).toContainText(text);
      await ui.expectLoaded();
      await ui.expectAccessible();
      expect
        .soft(await page.evaluate(() => document.documentElement.scrollWidth), path)
        .toBe(width);
      await page.screenshot({ path: info.outputPath(`${index}.png`) });
    }
  });
}
