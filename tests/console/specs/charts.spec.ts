import { expect } from "@playwright/test";
import type { Broker } from "../support/broker";
import { readChart } from "../support/charts";
import { fill, numbered } from "../support/messages";
import { test } from "../support/test";

interface Sample {
  timestamp: number;
  sample: number;
}

/** The recorded samples of the cluster's ready messages, newest first. */
async function samples(node: Broker): Promise<Sample[]> {
  const { queue_totals } = await node.api<{
    queue_totals: { messages_ready_details: { samples: Sample[] } };
  }>("GET", "overview?lengths_age=600&lengths_incr=5");
  return queue_totals.messages_ready_details.samples.filter((it) => it.timestamp % 5000 === 0);
}

/** Waits for two samples with this value, so that the older one is also in the page's data. */
async function expectRecorded(node: Broker, messages: number): Promise<void> {
  const newest = async () => (await samples(node)).slice(0, 2).map((it) => it.sample);
  await expect.poll(newest, { timeout: 100_000 }).toEqual([messages, messages]);
}

test("a chart keeps its past when a node is killed and restarted @long", async ({
  ui,
  broker,
  cluster,
}) => {
  const [, third] = await cluster.grow(broker, 2);
  if (!third) throw new Error("the cluster has no third node");
  // Each node leads the queues that its own client declares.
  const channels = [(await broker.connect()).channel, (await third.connect()).channel];
  for (const total of [20, 40]) {
    for (const [index, channel] of channels.entries())
      await fill(channel, `queue-${index}`, numbered(10));
    await expectRecorded(broker, total);
  }
  expect(await broker.api("GET", "queues/%2F/queue-1")).toMatchObject({ node: "warren@node3" });
  await ui.openAs("guest", "");
  await ui.expectLoaded();
  const [charted, recorded] = [await readChart(ui, "Queued messages"), await samples(broker)];
  expect(Object.values(charted)).toEqual(expect.arrayContaining(["20", "40"]));
  // The time before the cluster started is a gap.
  expect(Object.keys(charted).length).toBeLessThan(100);

  const events = ui.main.getByRole("list", { name: "Events" });
  await third.kill();
  await expect(events).toContainText("warren@node3 became unreachable");
  expect(await readChart(ui, "Queued messages")).toMatchObject(charted);
  await ui.open("nodes/warren%40node3");
  await expect(ui.main).toContainText("The node is unreachable");
  const memory = await readChart(ui, "Memory");
  expect(Object.values(memory)).not.toEqual([]);
  expect(Object.values(memory)).not.toContain("0 B");
  await expect(ui.main.getByRole("figure", { name: "Memory" })).toContainText("Used–");

  const restarted = await cluster.restart(third);
  await expect(events).toContainText("warren@node3 restarted");
  expect(await readChart(ui, "Memory")).toMatchObject(memory);
  await ui.open("");
  await expectRecorded(restarted, 40);
  const after = await readChart(ui, "Queued messages");
  expect(after).toMatchObject(charted);
  const later = Object.keys(after).filter((time) => !(time in charted));
  expect(new Set(later.map((time) => after[time]))).toEqual(new Set(["40"]));
  expect(await samples(restarted)).toEqual(expect.arrayContaining(recorded));
});

test("charts share their range and pointer, and mark a policy change @long", async ({
  ui,
  broker,
  amqp,
  page,
}) => {
  await fill(amqp, "jobs", numbered(3));
  await broker.api("PUT", "vhosts/other");
  await expectRecorded(broker, 3);
  const policy = { pattern: "^none$", definition: { "max-length": 1 } };
  await broker.api("PUT", "policies/%2F/short", policy);
  await ui.openAs("guest", "");
  const events = ui.main.getByRole("list", { name: "Events" }).getByRole("listitem");
  await expect(events).toHaveText([/Policy short was set/]);
  await broker.api("PUT", "policies/other/elsewhere", policy);
  await expect(events).toHaveText([/Policy short was set/, /Policy elsewhere was set/]);
  await ui.main.getByRole("figure", { name: "Queued messages" }).locator(".u-over").hover();
  await expect(ui.main.getByRole("figure").locator("time")).toHaveCount(2);
  await ui.expectAccessible();

  await ui.fill({ "Time range": { option: "Last hour" } }, ui.main);
  const request = page.waitForRequest(/queues\/.*jobs.*lengths_age=3600/);
  await ui.follow("jobs");
  await request;
  await expect(ui.main.getByLabel("Time range")).toHaveValue("1h");
  await expect(events).toHaveText([/Policy short was set/]);

  await broker.addUser("ada", "management");
  await ui.openAs("ada", "");
  await expect(events).toHaveText([/Policy short was set/]);
});
