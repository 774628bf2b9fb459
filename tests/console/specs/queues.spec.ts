import { expect } from "@playwright/test";
import { depth, fill } from "../support/messages";
import { test } from "../support/test";

test("a queue is added, cloned, published to, purged and deleted", async ({ ui, broker, amqp }) => {
  await ui.openAs("guest", "queues");
  await expect(ui.main).toContainText("No queues");
  await ui.click("Add queue");
  await ui.click("Max length");
  await ui.attempt({ Name: "jobs", Type: { option: "quorum" }, "Value of x-max-length": "ten" });
  await expect(ui.dialog.getByRole("alert")).toContainText("not a valid number");
  await ui.submit({ "Value of x-max-length": "10" });
  await ui.click("Clone");
  await ui.submit({ Name: "copy" });
  expect(await broker.api("GET", "queues/%2F/copy")).toMatchObject({
    type: "quorum",
    arguments: { "x-max-length": 10 },
  });

  await ui.click("Publish");
  await ui.submit({ Payload: "hello" });
  await expect(ui.stat("Ready")).toHaveText("1");
  await ui.click("Purge");
  await expect(ui.dialog).toContainText("permanently deletes 1 ready message");
  await ui.submit();
  expect(await depth(amqp, "copy")).toBe(0);
  await ui.click("Delete");
  await ui.submit();
  await expect(ui.title).toHaveText("Queues");
  expect(await broker.names("queues")).toEqual(["jobs"]);
  await ui.page.goBack();
  await expect(ui.main).toContainText("Not found");
});

test("the list pages, sorts and filters, and its URL restores the view", async ({
  ui,
  broker,
  page,
}) => {
  const queues = Array.from({ length: 60 }, (_, index) => ({
    name: `q${index + 10}`,
    vhost: "/",
    durable: true,
  }));
  await broker.api("POST", "definitions", { vhosts: [{ name: "empty" }], queues });
  await ui.openAs("guest", "queues?page=9");
  await ui.click("Next");
  await expect(ui.row("q")).toHaveCount(10);
  await ui.click("Name");
  await ui.click("Name");
  await ui.fill({ Regex: true, "Filter queues": "^q1[12]" }, ui.main);
  await ui.click("Choose columns");
  await ui.fill({ Node: true });
  await page.reload();
  await expect(ui.row("q")).toHaveText([/q12.*warren@node1/, /q11/]);
  await page.getByLabel("Vhost filter").selectOption("empty");
  await expect(ui.main).toContainText("No matches");
});

test("live updates keep the selection and form input @long", async ({ ui, broker, amqp }) => {
  for (const name of ["job-b", "job-c", "job-d"]) await amqp.assertQueue(name);
  await ui.openAs("guest", "queues");
  await ui.fill({ "Select job-b": true, "Select job-d": true }, ui.main);
  await ui.click("Add queue");
  await ui.fill({ Name: "half-typed" });
  await amqp.assertQueue("job-a");
  await expect(ui.row("job-a")).toBeVisible();
  await expect(ui.dialog.getByLabel("Name")).toHaveValue("half-typed");
  await expect(ui.dialog.getByLabel("Name")).toBeFocused();
  await ui.click("Cancel");
  await ui.click("Delete");
  await ui.submit();
  expect(await broker.names("queues")).toEqual(["job-a", "job-c"]);
});

test("unusual names address the right queue", async ({ ui, broker, amqp }) => {
  const names = [".", "..", "~a/b?c#d%2F +ü", "x".repeat(255)];
  for (const name of [...names, "contents"]) await fill(amqp, name, ["kept"]);
  await ui.openAs("guest", "queues");
  for (const name of names) {
    await ui.follow(name);
    await ui.click("Purge");
    expect(await depth(amqp, name)).toBe(1);
    await ui.submit();
    expect(await depth(amqp, name)).toBe(0);
    await ui.open("queues");
  }
  expect(await depth(amqp, "contents")).toBe(1);

  for (const name of ["raw%FE", "raw%FF", "a%E2%80%AEb"])
    await broker.api("PUT", `queues/%2F/${name}`, { durable: true });
  await ui.follow("raw\\xff");
  await ui.click("Delete");
  await ui.submit();
  await expect(ui.row("raw")).toHaveText([/raw\\xfe/]);
  await expect(ui.row("a\\u{202e}b")).toBeVisible();
});

test("a list of 100,000 queues loads one page and can be filtered @long", async ({
  ui,
  broker,
}) => {
  test.slow();
  for (let part = 0; part < 10; part++) {
    const queues = Array.from({ length: 10_000 }, (_, index) => ({
      name: `q-${part}-${index}`,
      vhost: "/",
      durable: true,
    }));
    await broker.api("POST", "definitions", { queues });
  }
  await ui.openAs("guest", "queues");
  await expect(ui.main).toContainText("1–50 of 100,000");
  await ui.fill({ "Filter queues": "q-7-7777" }, ui.main);
  await expect(ui.row("q-")).toHaveCount(1);
});
