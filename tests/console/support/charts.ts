import { expect } from "@playwright/test";
import type { Ui } from "./ui";

/** The number of samples in a chart of ten minutes. */
const SAMPLES = 120;

/** Moves the pointer over a chart, and returns the first series' known values by time. */
export async function readChart(ui: Ui, title: string): Promise<Record<string, string>> {
  const interval = ui.page.getByLabel("Refresh interval");
  await interval.selectOption("Paused");
  const chart = ui.main.getByRole("figure", { name: title });
  const plot = chart.locator(".u-over");
  await plot.scrollIntoViewIfNeeded();
  const box = await plot.boundingBox();
  if (!box) throw new Error(`the chart "${title}" has no plot`);
  const values: Record<string, string> = {};
  let time = "";
  for (let index = 0; index < SAMPLES; index++) {
    const offset = Math.min(Math.max((box.width * index) / (SAMPLES - 1), 1), box.width - 1);
    await ui.page.mouse.move(box.x + offset, box.y + box.height / 2);
    await expect(chart.locator("time")).not.toHaveText(time);
    time = await chart.locator("time").innerText();
    const value = await chart.locator(".legend strong").first().innerText();
    if (value !== "–") values[time] = value;
  }
  await interval.selectOption("Every 2 s");
  return values;
}
