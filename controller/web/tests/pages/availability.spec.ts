// The cluster's settings and shutdown, and a VM that hangs.

import { expect, test } from "@playwright/test";

import { admin, cluster, serve, vm } from "./fixtures";
import { click, onChange, submit } from "./steps";

test("a shutdown is confirmed, shows its progress, and is ended", async ({ page }) => {
  const shown = { ...cluster };
  const begun = {
    started_ms: 1,
    requested_by: "user/admin",
    force_after_ms: 60_000,
    rebooted_hosts: [],
    vms_unreachable: 0,
    operations: [],
  };
  await serve(page, admin, { "/cluster": shown });
  await onChange(page, "POST /cluster/shutdown", (body) => {
    expect(body).toEqual({ force_after_ms: 60_000 });
    shown.shutdown = { ...begun, phase: "stopping", vms_running: 2 };
    return shown;
  });
  await onChange(page, "POST /cluster/start", () => Object.assign(shown, { shutdown: null }));
  await page.goto("/cluster");
  await click(page, "Shut the cluster down");
  await page.getByLabel("Time for each guest").fill("60");
  await submit(page, "Shut all guests down");
  await expect(page.getByText("2 VMs still running")).toBeVisible();
  shown.shutdown = { ...begun, phase: "stopped", vms_running: 0 };
  await expect(page.getByText("The machines can be powered off")).toBeVisible();
  await click(page, "Start the cluster");
  await submit(page, "Start the VMs");
  await expect(page.getByRole("button", { name: "Shut the cluster down" })).toBeVisible();
});

test("only edited settings are sent", async ({ page }) => {
  const bodies: unknown[] = [];
  await serve(page);
  for (const path of ["settings", "feature-level"]) {
    await onChange(page, `PATCH /cluster/${path}`, (body) => {
      bodies.push(body);
      return cluster;
    });
  }
  await page.goto("/cluster");
  await click(page, "Change the settings");
  await page.getByLabel("Lease (ms)").fill("8000");
  await page.getByLabel("Hold the feature level").check();
  await submit(page, "Save");
  expect(bodies).toEqual([{ lease_ms: 8000 }, { held: true }]);
});

for (const [url, button, path] of [
  ["/cluster", "Change the settings", "/cluster/settings"],
  ["/vms/web", "Change", "/vms/web"],
] as const) {
  test(`the migration policy is edited on ${url}`, async ({ page }) => {
    const bodies: unknown[] = [];
    await serve(page, admin, { "/vms/web": vm("web") });
    await onChange(page, `PATCH ${path}`, (body) => {
      bodies.push(body);
      return {};
    });
    await page.goto(url);
    await click(page, button);
    await page.getByRole("dialog").getByText("Migration policy").click();
    await page.getByLabel("Maximum vCPU throttle").fill("0");
    await page.getByLabel("Post-copy").selectOption("allowed");
    await submit(page, "Save");
    expect(bodies).toEqual([{ migration_policy: { max_throttle_percent: 0, allow_postcopy: true } }]);
  });
}
