// Takes screenshots for visual review: LOOK="/ /vms" npx playwright test look
import { test } from "@playwright/test";

import { serve } from "./fixtures";

const SIZES = { wide: { width: 1280, height: 860 }, phone: { width: 360, height: 740 } };

for (const path of (process.env.LOOK ?? "").split(" ").filter(Boolean)) {
  for (const [size, viewport] of Object.entries(SIZES)) {
    for (const colorScheme of ["light", "dark"] as const) {
      test(`${path} ${size} ${colorScheme}`, async ({ browser }) => {
        const tab = await browser.newPage({ viewport, colorScheme });
        tab.on("console", (message) => {
          if (message.type() === "error") console.log(message.text());
        });
        tab.on("pageerror", (error) => console.log(error));
        await serve(tab);
        await tab.goto(path);
        await tab.waitForTimeout(Number(process.env.LOOK_MS ?? 1500));
        const name = path.replaceAll(/[^a-z0-9]+/gi, "-");
        await tab.screenshot({ path: `test-results/look/${name}.${size}.${colorScheme}.png` });
      });
    }
  }
}
