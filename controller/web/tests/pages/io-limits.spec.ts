// Rate limits of disks and NICs.

import { expect, test } from "@playwright/test";

import { serve, vm } from "./fixtures";
import { click, onChange, submit } from "./steps";

test("limits are shown with their effect, and can be changed", async ({ page }) => {
  const shown = vm("web-00000", { io_limits_ignored: true });
  shown.spec.disk_limits = { operations_per_s: 500, bandwidth_mib_s: null, burst_s: 10 };
  await serve(page, undefined, { "/vms/web-00000": shown });
  const sent: unknown[] = [];
  await onChange(page, "PATCH /vms/web-00000", (body) => {
    sent.push(body);
    return shown;
  });
  await page.goto("/vms/web-00000");
  await expect(page.getByRole("img", { name: "Disks throttled 20 %" })).toBeVisible();
  await page.getByRole("link", { name: "Disks and boot" }).click();
  await expect(page.getByRole("row", { name: "each disk" })).toContainText(
    /500 IOPS, burst 10 s.*Not enforced/,
  );
  await click(page, "Limit each disk");
  await page.getByLabel("IOPS").fill("");
  await page.getByLabel("Bandwidth, MiB/s").fill("20");
  await submit(page, "Save");
  const changed = { kind: "disk", device: null, operations_per_s: 0, bandwidth_mib_s: 20 };
  expect(sent).toEqual([{ io_limits: [changed] }]);
});
