// Writes docs/images/console.png: the page at SCREENSHOT_PATH of the cluster at DROVER_URL. See README.md.

import { test } from "@playwright/test";

import { logIn } from "./cluster/session";

test("screenshot for the README", async ({ page }) => {
  await logIn(page, process.env.SCREENSHOT_PATH ?? "/");
  await page.getByRole("main").getByRole("table").first().waitFor();
  // Wait for the page's other parts, which load independently.
  await page.waitForTimeout(3000);
  await page.mouse.move(0, 0);
  await page.screenshot({ path: "../../docs/images/console.png" });
});
