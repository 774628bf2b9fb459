import { expect } from "@playwright/test";
import { depth, drain } from "../support/messages";
import { test } from "../support/test";

test("an exchange is added, bound, published to, unbound and deleted", async ({
  ui,
  broker,
  amqp,
}) => {
  await amqp.assertQueue("jobs");
  await ui.openAs("guest", "exchanges");
  await ui.click("Add exchange");
  await ui.submit({ Name: "events", Type: { option: "topic" } });
  await ui.click("Add binding", ui.card("Outgoing bindings"));
  await ui.submit({ Destination: "jobs", "Binding key": "order.#" });
  await ui.click("Add binding", ui.card("Incoming bindings"));
  await ui.submit({ "From exchange": "amq.fanout" });
  await ui.click("Publish");
  await ui.attempt({ "Routing key": "other", Payload: "aGk=", Base64: true });
  await expect(ui.dialog.getByRole("alert")).toContainText("reached no queue");
  await ui.submit({ "Routing key": "order.paid" });
  expect(await drain(amqp, "jobs")).toEqual(["hi"]);
  for (const other of ["jobs", "amq.fanout"]) {
    await ui.click("Unbind", ui.row(other));
    await ui.submit();
    await expect(ui.row(other)).toHaveCount(0);
  }
  await ui.click("Delete");
  await ui.submit();
  expect(await broker.names("exchanges")).not.toContain("events");
});

test("the routing tester follows keys, headers and alternate exchanges without publishing", async ({
  ui,
  amqp,
}) => {
  for (const name of ["europe", "unrouted"]) await amqp.assertQueue(name);
  await amqp.assertExchange("events", "topic", { alternateExchange: "amq.fanout" });
  await amqp.bindExchange("amq.headers", "events", "order.*");
  await amqp.bindQueue("europe", "amq.headers", "", { region: "eu" });
  await amqp.bindQueue("unrouted", "amq.fanout", "");
  await ui.openAs("guest", "exchanges/%2F/events");
  await ui.follow("Test routing");
  const route = ui.main.getByRole("list", { name: "Route" }).getByRole("link");
  await expect(route).toHaveText(["events", "amq.fanout", "unrouted"]);
  await ui.fill({ "Routing key": "order.paid" }, ui.main);
  await ui.click("Test routing");
  await expect(ui.main).toContainText("would reach no queue");
  await ui.click("Add entry");
  await ui.fill({ Key: "region", "Value of region": "eu" }, ui.main);
  await ui.click("Test routing");
  await ui.page.reload();
  await expect(route).toHaveText(["events", "amq.headers", "europe"]);
  expect(await depth(amqp, "europe")).toBe(0);
});

test("a queue shows which policy its effective setting comes from @long", async ({
  ui,
  broker,
  amqp,
}) => {
  await amqp.assertQueue("jobs", { maxLength: 900 });
  await ui.openAs("guest", "policies");
  for (const [tab, name, length] of [
    ["Policies", "team", "700"],
    ["Operator policies", "cap", "500"],
  ] as const) {
    await ui.follow(tab);
    await ui.click("Add policy", ui.card(tab));
    await ui.click("Max length");
    await ui.attempt({ Name: name, Pattern: "^jobs", "Value of max-length": length });
    await expect(ui.row("jobs", ui.dialog)).toContainText(length);
    await ui.submit();
  }
  await ui.click("Edit");
  await ui.attempt({ "Value of max-length": "300" });
  await expect(ui.row("jobs", ui.dialog)).toContainText("500 → 300");
  await ui.submit();
  await ui.open("queues/%2F/jobs?tab=settings");
  await expect(ui.row("max-length").getByRole("cell")).toHaveText([
    "max-length",
    "300",
    "operator policy cap",
    /900.*700|700.*900/,
  ]);
  await ui.follow("team");
  await ui.click("Delete", ui.row("team"));
  await ui.submit();
  expect(await broker.names("policies")).toEqual([]);
});

test("a shovel is added, moves a message, and is deleted @long", async ({ ui, broker, amqp }) => {
  await amqp.assertQueue("from");
  amqp.sendToQueue("from", Buffer.from("hello"));
  await ui.openAs("guest", "links?tab=shovels");
  await ui.click("Add shovel");
  const end = (name: string) => ui.dialog.getByRole("group", { name });
  await ui.fill({ URI: "amqp://guest:guest@ amqp://", Queue: "from" }, end("Source"));
  await ui.fill({ Type: { option: "exchange" }, Exchange: "amq.direct" }, end("Destination"));
  await ui.fill({ Type: { option: "queue" }, Queue: "to" }, end("Destination"));
  await ui.click("Prefetch count");
  await ui.submit({ Name: "mover", "Value of src-prefetch-count": "5" });
  const saved = await broker.api("GET", "parameters/shovel/%2F/mover");
  expect(saved.value).toEqual({
    "src-uri": ["amqp://guest:guest@", "amqp://"],
    "src-queue": "from",
    "src-prefetch-count": 5,
    "dest-uri": "amqp://",
    "dest-queue": "to",
  });
  await ui.click("Edit", ui.row("mover"));
  await ui.submit();
  expect(await broker.api("GET", "parameters/shovel/%2F/mover")).toEqual(saved);
  await expect(ui.row("mover")).not.toContainText("guest");
  await ui.follow("Status");
  // The error of a link that has not started yet contains this word too.
  await expect(ui.row("mover").getByText("running", { exact: true })).toBeVisible();
  await expect.poll(() => broker.names("queues")).toContain("to");
  await expect.poll(async () => (await amqp.checkQueue("to")).messageCount).toBe(1);
  await ui.follow("Shovels");
  await ui.click("Delete", ui.row("mover"));
  await ui.submit();
  expect(await broker.names("shovels")).toEqual([]);
});

test("a failed shovel with long names keeps its Restart button in view @long", async ({
  ui,
  broker,
}) => {
  const name = "a-name-that-is-long-enough-to-fill-its-column";
  await broker.api("PUT", `parameters/shovel/%2F/${name}`, {
    value: {
      "src-uri": `amqp://${name}:wrong@${broker.printed("amqp")}`,
      "src-queue": name,
      "dest-uri": "amqp://",
      "dest-queue": `${name}-too`,
    },
  });
  await ui.openAs("guest", "links");
  await expect(ui.row(name)).toContainText("ACCESS_REFUSED");
  await expect(ui.button("Restart")).toBeInViewport({ ratio: 1 });
});
