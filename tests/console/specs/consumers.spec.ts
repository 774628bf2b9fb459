import { expect } from "@playwright/test";
import { fill, numbered } from "../support/messages";
import { test } from "../support/test";

test("a consumer that never acknowledges is slow at first and then stuck @long", async ({
  ui,
  broker,
  amqp,
}) => {
  await fill(amqp, "jobs", numbered(30));
  const { channel } = await broker.connect("mailer");
  await channel.prefetch(10);
  await channel.consume("jobs", () => {}, { consumerTag: "worker" });
  await ui.openAs("guest", "queues/%2F/jobs");
  const row = ui.row("mailer", ui.card("Consumers"));
  await expect(row).toContainText("Holds 10 of 10 messages");
  await expect(row).toContainText(/stuck .* has acknowledged none for 1 min/, { timeout: 120_000 });
  channel.ackAll();
  await expect(row).toContainText("slow");
});
