import { expect, type Page } from "@playwright/test";
import { test } from "../support/test";
import { populate } from "../support/views";

const tile = (page: Page, node: number) =>
  page.getByRole("article", { name: `warren@node${node}`, exact: true });

test("with one of three nodes killed, the console reports it and keeps working", async ({
  ui,
  broker,
  cluster,
  page,
}) => {
  const [second, third] = await cluster.grow(broker, 2);
  await ui.openAs("guest", "nodes");
  await expect(ui.stat("Reachable nodes")).toHaveText("3 of 3");
  // Cookies ignore the port, so this is the request that a load balancer would pass on.
  await expect(await page.request.get(`${second?.url}api/session`)).toBeOK();
  await third?.kill();
  await expect(tile(page, 3)).toContainText("unreachable");
  await expect(tile(page, 3)).toBeInViewport({ ratio: 1 });
  if (ui.isLongRun) await ui.expectAccessible();
  await ui.click("Drain", tile(page, 2));
  await expect(ui.dialog).toContainText("would have no majority");
  await ui.open("");
  await ui.follow("Open node", ui.main.getByRole("listitem").filter({ hasText: /unreachable/ }));
  await expect(ui.main).toContainText("The node is unreachable");
  await ui.open("queues");
  await ui.click("Add queue");
  await ui.submit({ Name: "jobs", Type: { option: "quorum" } });
  await ui.open("audit");
  await expect(ui.main).toContainText("lacks the entries of warren@node3");
});

test("every page loads with one node killed, and login works without a majority @long", async ({
  ui,
  broker,
  cluster,
  page,
}) => {
  const [second, third] = await cluster.grow(broker, 2);
  const views = await populate(broker, "orders");
  await ui.openAs("guest", "nodes?tab=shards");
  await third?.kill();
  await expect(ui.stat("Reachable nodes")).toHaveText("2 of 3");
  await expect(ui.row("unavailable")).toHaveCount(0);
  for (const [path, text] of views) {
    await ui.open(path);
    await expect(ui.main, path).toContainText(text);
    await ui.expectLoaded();
  }
  await second?.kill();
  await ui.open("nodes");
  await expect(ui.stat("Reachable nodes")).toHaveText("1 of 3");
  await page.context().clearCookies();
  await ui.open("");
  await ui.logIn("guest");
  await expect(ui.main).toContainText(/Shards have no (leader|majority)/);
});

test("nodes are added, drained, resumed and removed @long", async ({
  ui,
  broker,
  cluster,
  page,
}) => {
  await ui.openAs("guest", "nodes");
  await ui.click("Add node");
  await ui.attempt();
  const [, token = "", address = ""] =
    (await ui.dialog.locator("pre").innerText()).match(/TOKEN=(\S+) .* --join (\S+)/) ?? [];
  await cluster.start(["--token", token, "--join", address]);
  await ui.click("Close dialog");
  const waiting = await cluster.start(["--await-join"]);
  await ui.click("Add node");
  await ui.submit({
    Method: { option: "waiting" },
    Address: waiting.printed("cluster"),
    Fingerprint: waiting.printed("fingerprint"),
  });
  await cluster.grow(broker, 1);
  await expect(ui.stat("Reachable nodes")).toHaveText("4 of 4");

  await ui.click("Drain", tile(page, 2));
  await ui.submit();
  await expect(tile(page, 2)).toContainText(/drained.*Leads 0 of/);
  await ui.click("Resume");
  await ui.submit();
  await expect(tile(page, 2)).toContainText("running");
  await ui.click("Remove", tile(page, 4));
  await ui.submit({ "Type “remove” to confirm": "remove" });
  await expect(ui.stat("Reachable nodes")).toHaveText("3 of 3", { timeout: 200_000 });
});

test("the cluster is renamed and rebalanced, and statistics are reset @long", async ({
  ui,
  broker,
}) => {
  await ui.openAs("guest", "nodes");
  await ui.click("Rename");
  await ui.submit({ Name: "production" });
  await expect(ui.main).toContainText("production");
  await ui.click("Rebalance");
  await ui.submit();
  await ui.follow("warren@node1");
  await ui.click("Reset statistics");
  await ui.submit();
  await expect
    .poll(async () => JSON.stringify(await broker.api("GET", "audit")))
    .toMatch(/statistics\.reset.*rebalance/);
});

test("the map shows twelve nodes in three zones on one screen @long", async ({
  ui,
  broker,
  cluster,
  page,
}, info) => {
  await cluster.grow(broker, 11);
  await page.setViewportSize({ width: 1440, height: 1000 });
  await ui.openAs("guest", "nodes");
  await expect(ui.main.getByRole("heading", { name: /^Zone/ })).toHaveCount(3);
  await expect(tile(page, 12)).toContainText("Memory");
  for (let node = 1; node <= 12; node++)
    await expect(tile(page, node).getByRole("heading")).toBeInViewport();
  await page.screenshot({ path: info.outputPath("map.png") });
});
