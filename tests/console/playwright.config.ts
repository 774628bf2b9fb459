import { defineConfig } from "@playwright/test";

// The timeouts only end a test that hangs. They are long because CI compiles at the same time.
export default defineConfig({
  testDir: "specs",
  outputDir: "../../target/console-tests",
  forbidOnly: Boolean(process.env.CI),
  workers: 1,
  reporter: "list",
  timeout: 300_000,
  expect: { timeout: 30_000 },
  use: {
    actionTimeout: 30_000,
    viewport: { width: 1440, height: 900 },
    contextOptions: { reducedMotion: "reduce" },
    screenshot: "only-on-failure",
    launchOptions: {
      executablePath: process.env.CHROMIUM ?? "/usr/bin/chromium",
      args: ["--disable-gpu"],
    },
  },
});
