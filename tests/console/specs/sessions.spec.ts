import { expect } from "@playwright/test";
import { drain, fill } from "../support/messages";
import { test } from "../support/test";

test("login keeps the requested view, survives a reload and ends with logout", async ({
  ui,
  page,
}) => {
  await ui.open("exchanges");
  await ui.logIn("guest", "wrong");
  await expect(page.getByRole("alert")).toContainText("incorrect");
  await ui.logIn("guest");
  await expect(ui.title).toHaveText("Exchanges");
  await page.reload();
  await expect(ui.title).toHaveText("Exchanges");
  expect(await page.evaluate(() => [document.cookie, Object.keys(localStorage)])).toEqual([
    "",
    ["warren.refresh"],
  ]);
  await ui.click("Log out");
  await expect(ui.title).toHaveText("Log in to Warren");
  await page.reload();
  await expect(ui.title).toHaveText("Log in to Warren");
});

test("a revoked session leads to the login page and back to the same view @long", async ({
  ui,
}) => {
  await ui.openAs("guest", "account");
  for (const button of ["Revoke", "Revoke all"]) {
    await ui.click(button);
    await ui.submit();
    await expect(ui.main).toContainText("Your session has ended");
    await ui.logIn("guest");
    await expect(ui.title).toHaveText("Account");
  }
});

test("a forbidden action shows the cause and keeps the session and the input", async ({
  ui,
  broker,
  amqp,
}) => {
  await fill(amqp, "secret", ["hidden"]);
  await broker.addUser("ada", "management", "^ada");
  await ui.openAs("ada", "queues/%2F/secret?tab=messages");
  await expect(ui.card("Messages")).toContainText("Permission required");
  for (const action of ["Purge", "Delete", "Publish"]) {
    await ui.click(action);
    await ui.attempt();
    await expect(ui.dialog.getByRole("alert")).toContainText(/refused/i);
    await ui.click("Cancel");
  }
  await ui.click("Clone");
  await ui.attempt({ Name: "other" });
  await expect(ui.dialog.getByRole("alert")).toContainText(/refused/i);
  await expect(ui.dialog.getByLabel("Name")).toHaveValue("other");
  await ui.submit({ Name: "ada.jobs" });
  expect(await broker.names("queues")).toEqual(["ada.jobs", "secret"]);
  expect(await drain(amqp, "secret")).toEqual(["hidden"]);
});

test.describe(() => {
  test.use({ pathPrefix: "/tools/mq" });

  test("the console works under a path prefix", async ({ ui, broker, page }) => {
    await page.goto(broker.url.slice(0, -1));
    await ui.logIn("guest");
    await expect(ui.row("warren@node1")).toContainText("running");
    await ui.expectLoaded();
  });
});
