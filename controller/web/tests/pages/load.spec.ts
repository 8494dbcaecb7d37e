// Measured load in lists and charts.

import { expect, test } from "@playwright/test";

import { serve } from "./fixtures";
import { loadHistory } from "./load-fixtures";

test("the lists show the load of the rows that are drawn", async ({ page }) => {
  await serve(page);
  await page.goto("/hosts");
  await expect(page.getByRole("row", { name: "host1" })).toContainText("42 %");
  await page.goto("/vms");
  await expect(page.getByRole("row", { name: "web-00000" })).toContainText("42 %");
  await page.getByRole("region", { name: "VMs" }).evaluate((box) => box.scrollTo(0, 6000));
  await expect(page.getByRole("row", { name: "web-00160" })).toContainText("1.5 GiB");
});

test("VMs and hosts have charts of the last hour", async ({ page }) => {
  await serve(page);
  for (const path of ["/vms/web-00000", "/hosts/host1"]) {
    await page.goto(path);
    await expect(page.getByRole("img", { name: "CPU 42 %, CPU wait 3 %" })).toBeVisible();
    await expect(page.getByRole("region", { name: "Last hour" }).locator("canvas")).toHaveCount(6);
  }
});

test("missing measurements are not shown as zero", async ({ page }) => {
  await serve(page, undefined, {
    "/vms/web-00000/load": { ...loadHistory, current: null },
    "/hosts/host1/load": { current: null, minutes: [] },
  });
  await page.goto("/vms/web-00000");
  await expect(page.getByText("CPU wait not measured")).toBeVisible();
  await page.goto("/hosts/host1");
  await expect(page.getByText("No measurements")).toBeVisible();
});
