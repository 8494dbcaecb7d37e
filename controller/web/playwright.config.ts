import { execFileSync } from "node:child_process";

import { defineConfig, devices } from "@playwright/test";

/** The browser of the system: none is downloaded. */
const chromium =
  process.env.CHROMIUM ?? execFileSync("sh", ["-c", "command -v chromium"], { encoding: "utf8" }).trim();
const port = 4173;
/** Not `dist`: rewriting that folder makes Cargo recompile the controller. */
const built = "node_modules/.cache/console";
/** A controller, or a development server in front of one. Without it only pages with made-up answers are tested. */
const cluster = process.env.DROVER_URL;

export default defineConfig({
  testDir: "tests",
  outputDir: "test-results",
  workers: 1,
  // Other builds may keep the machine busy: these end a test that hangs, they do not measure.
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
      use: { viewport: { width: 1100, height: 620 }, baseURL: cluster ?? "" },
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
