// A host's pending updates, and the delays and restarts of its drain.

import { expect, test } from "@playwright/test";

import { admin, drainedHost, host, serve } from "./fixtures";
import { updates } from "./maintenance-fixtures";

test("the host list shows pending updates and needed reboots", async ({ page }) => {
  await serve(page);
  await page.goto("/hosts");
  const cell = (name: string) => page.getByRole("row", { name }).getByRole("cell").last();
  await expect(cell("host1")).toHaveText("none");
  await expect(cell("host2")).toHaveText("12 packages, reboot needed");
  await expect(cell("host4")).toHaveText("unknown");
});

test("a host's page shows why its updates are unknown", async ({ page }) => {
  const problem = "<b>the mirror</b> does not answer";
  const unknown = updates({ packages: null, drover_packages: null, reboot_needed: true, problem });
  await serve(page, admin, { "/hosts/host1": host("host1", { updates: unknown }) });
  await page.goto("/hosts/host1");
  const software = page.getByRole("region", { name: "Software" });
  await expect(software).toContainText("unknown, reboot needed");
  await expect(software).toContainText(problem);
});

test("a drain shows what it waits for", async ({ page }) => {
  const waits = [{ code: "busy", message: "<b>web</b> waits for its backup" }];
  await serve(page, admin, { "/hosts/host3": drainedHost("host3", { phase: "moving", waits }) });
  for (const path of ["/maintenance/host3", "/hosts/host3"]) {
    await page.goto(path);
    await expect(page.getByText("<b>web</b> waits for its backup")).toBeVisible();
  }
});

test("a drain that has ended names the VMs that do not run again", async ({ page }) => {
  const stopped = { step: "restarting", to: null, stopped: true, restarting: true } as const;
  const vms = [
    { ...stopped, vm: "db", reason: { code: "vmm_died", message: "<b>no disk</b>" } },
    { ...stopped, vm: "web", reason: null },
  ];
  await serve(page, admin, {
    "/hosts/host2": drainedHost("host2", { phase: "failed", vms }),
    "/hosts/host3": drainedHost("host3", { vms }),
  });
  for (const path of ["/hosts/host3", "/maintenance/host2", "/maintenance/host3"]) {
    await page.goto(path);
    await expect(page.getByText("db was shut down, and does not run again: <b>no disk</b>")).toBeVisible();
    await expect(page.getByText("web was shut down, and is restarting")).toBeVisible();
  }
  await expect(
    page.getByRole("heading", { name: "safe to reboot, but 2 VMs are not running" }),
  ).toBeVisible();
});
