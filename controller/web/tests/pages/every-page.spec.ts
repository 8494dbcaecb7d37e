// Checks that apply to every page, at phone size and in both themes.

import AxeBuilder from "@axe-core/playwright";
import { expect, test } from "@playwright/test";

import { serve } from "./fixtures";

const PAGES = [
  "/",
  "/vms",
  "/vms/web-00000",
  "/vms/web-00000?tab=disks",
  "/vms/web-00000?tab=network",
  "/vms/web-00000?tab=snapshots",
  "/vms/web-00000?tab=backups",
  "/vms/web-00000?tab=placement",
  "/vms/build-2",
  "/vms/web-00000/migrate",
  "/vms/build-2/migrate",
  "/vms/web-00000/console",
  "/vms/web-00000/screen",
  "/add/vm",
  "/migrations",
  "/migrations/m41",
  "/migrations/m42",
  "/hosts",
  "/hosts/host4",
  "/add/host",
  "/storage",
  "/storage/images",
  "/storage/pools",
  "/storage/trash",
  "/storage/ceph",
  "/backups",
  "/backups/contents",
  "/backups/stores",
  "/backups/policies",
  "/networks",
  "/networks/lan",
  "/networks/nat0",
  "/firewall",
  "/firewall/front",
  "/cluster",
  "/maintenance",
  "/maintenance/host1",
  "/maintenance/host3",
  "/operations",
  "/activity",
  "/activity?show=audit",
  "/notifications",
  "/access",
  "/nowhere",
];

test.use({ viewport: { width: 360, height: 740 } });

for (const path of PAGES) {
  test(`${path} is accessible, obeys the CSP and fits on a phone`, async ({ page }) => {
    const complaints: string[] = [];
    page.on("pageerror", (error) => complaints.push(error.message));
    page.on("console", (message) => {
      if (message.type() === "error") complaints.push(message.text());
    });
    await serve(page);
    await page.goto(path);
    await expect(page.getByRole("heading", { level: 1 })).toBeVisible();
    await expect(page.getByText("Loading…")).toHaveCount(0);
    for (const colorScheme of ["light", "dark"] as const) {
      await page.emulateMedia({ colorScheme });
      const { violations } = await new AxeBuilder({ page }).analyze();
      const found = violations.flatMap(({ id, nodes }) =>
        nodes.map(({ html }) => `${id}: ${html.slice(0, 200)}`),
      );
      expect(found, colorScheme).toEqual([]);
    }
    const wider = await page.evaluate(() =>
      [document.documentElement, ...document.querySelectorAll(".scroll")]
        .filter((element) => element.scrollWidth > element.clientWidth)
        .map((element) => element.textContent.slice(0, 60)),
    );
    expect(wider).toEqual([]);
    expect(complaints).toEqual([]);
  });
}
