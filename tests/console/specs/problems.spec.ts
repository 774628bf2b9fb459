import { expect, type Page } from "@playwright/test";
import { fill, numbered } from "../support/messages";
import { test } from "../support/test";

const badge = (page: Page) => page.getByRole("banner").getByRole("link", { name: /^Status/ });

test("a problem is shown on every page, and can be muted and unmuted", async ({
  ui,
  broker,
  amqp,
  page,
}) => {
  await ui.openAs("guest", "exchanges");
  await expect(badge(page)).toHaveAccessibleName("Status: Healthy");
  await fill(amqp, "forgotten", numbered(3));
  await expect(badge(page)).toHaveAccessibleName("Status: 1 warning");
  await ui.open("");
  const problem = ui.main.getByRole("listitem").filter({ hasText: "no consumers" });
  await expect(problem).toContainText("Next step");
  if (ui.isLongRun) await ui.expectAccessible();
  await ui.follow("Open queue", problem);
  await expect(ui.title).toHaveText("forgotten");
  await ui.open("queues");
  await expect(ui.row("forgotten")).toContainText("no consumers");

  await badge(page).click();
  await ui.click("Mute", problem);
  await ui.submit({ Duration: { option: "1 hour" }, Reason: "read at night" });
  await expect(badge(page)).toHaveAccessibleName("Status: Healthy");
  await expect(ui.card("Muted problems")).toContainText("forgotten");
  await expect(ui.row("read at night")).toContainText("guest");
  expect(await broker.api("GET", "mutes")).toMatchObject([
    { kind: "no-consumers", vhost: "/", name: "forgotten", expires_ms: expect.any(Number) },
  ]);
  await ui.click("Unmute", ui.card("Muted problems"));
  await expect(badge(page)).toHaveAccessibleName("Status: 1 warning");

  await ui.click("Mute", problem);
  await ui.submit({ "Apply to": { option: "all" } });
  await fill(amqp, "neglected", numbered(3));
  await expect(ui.card("Muted problems").getByRole("listitem")).toHaveCount(2);
  await broker.addUser("ada", "management");
  await page.context().clearCookies();
  await ui.openAs("ada", "problems");
  await page.reload();
  await expect(ui.main).toContainText("No unmuted problems found");
  await expect(ui.button("Unmute")).toHaveCount(0);
});

test("a mute covers the queues that match its pattern, and long names leave the state in view @long", async ({
  ui,
  amqp,
}) => {
  const device = "sensor-".repeat(12);
  const features = { autoDelete: true, maxLength: 9, maxPriority: 3 };
  await amqp.assertQueue(device, features);
  amqp.sendToQueue(device, Buffer.from("waiting"));
  await fill(amqp, "jobs", ["waiting"]);
  await ui.openAs("guest", "queues");
  await expect(ui.row(device).locator(".queue-state:visible")).toBeInViewport({ ratio: 1 });
  await ui.open("problems");
  await ui.click("Mute", ui.main.getByRole("listitem").filter({ hasText: device }));
  await ui.submit({ "Apply to": { option: "pattern" }, Pattern: "sensor-*" });
  await expect(ui.row("pattern")).toContainText("sensor-*");
  await expect(ui.card("Muted problems").getByRole("listitem")).toHaveText([/sensor/]);
});

test("the Queues page shows reduced redundancy and unavailable queues @long", async ({
  ui,
  broker,
  cluster,
  amqp,
  page,
}) => {
  const [second, third] = await cluster.grow(broker, 2);
  // Their problems alone would fill the overview's list.
  for (const name of ["jobs", "mail", "orders", "reports"]) await amqp.assertQueue(name);
  await page.setViewportSize({ width: 360, height: 740 });
  await ui.openAs("guest", "queues");
  const state = ui.row("jobs").locator(".badge.dot:visible");
  await expect(state).toHaveText("running");
  await third?.kill();
  await expect(state).toHaveText("reduced redundancy");
  await expect(state).toBeInViewport({ ratio: 1 });
  await expect(badge(page)).toHaveAccessibleName(/problem|warning/);
  await ui.open("nodes");
  await expect(ui.stat("Available shards")).toHaveText(/^(\d+) of \1$/);
  await expect(ui.stat("With reduced redundancy")).not.toHaveText("0");

  await second?.kill();
  await expect(ui.stat("Available shards")).toHaveText(/^0 of/);
  await expect(ui.card("Problems")).toContainText("Start the nodes that are down");
  await ui.open("queues");
  await expect(state).toHaveText("unavailable");
  await expect(badge(page)).toHaveAccessibleName(/problem/);
  await ui.open("");
  await expect(ui.main).toContainText("The totals are incomplete");
  await expect(ui.main.getByRole("heading", { name: "Node is unreachable" })).toHaveCount(2);
  await expect(ui.stat("Messages")).toHaveText("–");
});

test("every full disk is listed and links to the largest queues @long", async ({
  ui,
  page,
  amqp,
}) => {
  await fill(amqp, "many", numbered(3));
  await fill(amqp, "voluminous", ["x".repeat(1000)]);
  const items = numbered(6).map((name) => ({
    kind: "disk-full",
    severity: "critical",
    object: "node",
    name,
    title: "Disk is full",
    cause: "",
    next_step: "",
    since_ms: 0,
  }));
  const json = { status: "critical", items, omitted: 0, changes: [], muted: [] };
  await page.route("**/api/problems*", (route) => route.fulfill({ json }));
  await ui.openAs("guest", "");
  const problems = ui.card("6 problems found").getByRole("listitem");
  await expect(problems).toHaveCount(6);
  await ui.follow("Largest queues", problems.last());
  await expect(ui.row("classic")).toHaveText([/voluminous/, /many/]);
});

test("a queue shows its problem even if the list of problems omits it @long", async ({
  ui,
  amqp,
}) => {
  for (const name of numbered(25)) await fill(amqp, name, ["waiting"]);
  await ui.openAs("guest", "queues");
  await expect(ui.row("no consumers")).toHaveCount(25);
});
