import { execFileSync } from "node:child_process";

import { defineConfig, devices } from "@playwright/test";

/** Use the system's Chromium instead of downloading a browser. */
const chromium =
  process.env.CHROMIUM ?? execFileSync("sh", ["-c", "command -v chromium"], { encoding: "utf8" }).trim();
const port = 4173;
/** Output folder of the test build. It is not `dist`, because rewriting `dist` makes Cargo recompile the controller. */
const built = "node_modules/.cache/console";
/** URL of a controller or its development proxy. If unset, only the tests with mocked responses run. */
const cluster = process.env.DROVER_URL;

export default defineConfig({
  testDir: "tests",
  outputDir: "test-results",
  workers: 1,
  // The timeouts only catch hangs. They are generous, because the machine may be busy.
  timeout: 180_000,
  expect: { timeout: 45_000 },
  reporter: "list",
  use: {
    launchOptions: { executablePath: chromium },
    ignoreHTTPSErrors: true,
    actionTimeout: 45_000,
  },
  projects: [
    {
      name: "pages",
      testMatch: "pages/*.spec.ts",
      use: { ...devices["Desktop Chrome"], baseURL: `http://localhost:${port}` },
    },
    {
      // Against a controller: DROVER_URL=https://127.0.0.1:7443 DROVER_USER=admin DROVER_PASSWORD=…
      name: "cluster",
      testMatch: "cluster/*.spec.ts",
      use: { ...devices["Desktop Chrome"], baseURL: cluster ?? "" },
    },
    {
      name: "screenshot",
      testMatch: "screenshot.spec.ts",
      // Its hosts may be emulated.
      timeout: 900_000,
      expect: { timeout: 180_000 },
      use: { baseURL: cluster ?? "" },
    },
  ],
  webServer: cluster
    ? []
    : {
        command: `npx vite build --outDir ${built} && npx vite preview --outDir ${built} --port ${port} --strictPort`,
        port,
        timeout: 600_000,
        reuseExistingServer: true,
      },
});
