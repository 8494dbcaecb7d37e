// The console shows the cluster's account of VMs, hosts and drains.

import { expect, test } from "@playwright/test";

import { admin, answer, drainedHost, host, serve, status, vm } from "./fixtures";
import { click, onChange, submit } from "./steps";

test("a running VM whose VMM hangs does not look healthy", async ({ page }) => {
  const notes = [{ tone: "bad", code: "vmm_unresponsive", message: "no answer for 12 s" } as const];
  await serve(page, admin, { "/vms/web": vm("web", { status: status("unresponsive", "bad", { notes }) }) });
  await page.goto("/vms/web");
  await expect(page.locator(".status.tone-bad")).toHaveText("unresponsive");
  await expect(page.getByRole("alert")).toContainText("no answer for 12 s");
});

test("an ignored shutdown, a pending detach and a closed forward are shown with their remedies", async ({
  page,
}) => {
  const notes = [
    { tone: "warn", code: "shutting_down", message: "to power it off now, run `ctl vm stop web`" },
    { tone: "warn", code: "detaching", message: "the guest has not released disk data yet" },
  ] as const;
  const web = vm("web", {
    status: status("running, detaching", "warn", { notes: [...notes] }),
    forwards: [{ network: "nat0", protocol: "tcp", port: 8443, vm_port: 443, address: null, closed: true }],
  });
  await serve(page, admin, { "/vms/web": web });
  await page.route("**/api/v1/vms?*", (route) => answer(route, { items: [web], next_page: null }));
  await page.goto("/vms");
  await expect(page.locator(".status.tone-warn")).toHaveText("running, detaching");
  await page.goto("/vms/web?tab=network");
  await expect(page.getByText("to power it off now, use “Stop” on the page of web")).toBeVisible();
  await expect(page.getByText("the guest has not released disk data yet")).toBeVisible();
  await expect(page.getByRole("region", { name: "Port forwards" })).toContainText("closed");
});

test("a drain does not count a guest that is still shutting down", async ({ page }) => {
  const asked = { to: null, stopped: true, restarting: false, reason: null };
  const vms = [
    { ...asked, vm: "db", step: "shutting-down" } as const,
    { ...asked, vm: "web", step: "shut-down" } as const,
  ];
  await serve(page, admin, { "/hosts/host3": { ...drainedHost("host3", { phase: "moving", vms }), vms: 1 } });
  await page.goto("/maintenance/host3");
  await expect(page.getByText("1 of 2 drained, 1 remaining")).toBeVisible();
  await expect(page.getByRole("region", { name: "Shutting down" })).toContainText("db");
  await expect(page.getByRole("region", { name: "Drained", exact: true })).not.toContainText("db");
});

test("a host that is confirmed to be off asks for no further confirmation", async ({ page }) => {
  let current = host("host1", { state: "down", status: status("down", "bad") });
  await serve(page, admin, { "/hosts/host1": () => current });
  await onChange(page, "POST /hosts/host1/confirm-off", () => {
    current = { ...current, status: status("down", "bad", { conditions: ["confirmed_off"] }) };
    return current;
  });
  await page.goto("/hosts/host1");
  await click(page, "Confirm power-off");
  await page.getByLabel("I have verified").check();
  await submit(page, "host1 is off");
  await expect(page.getByRole("button", { name: "Confirm power-off" })).toHaveCount(0);
});

test("a host that is off for maintenance is not called lost", async ({ page }) => {
  const off = { ...drainedHost("host3"), state: "down", status: status("off for maintenance", "off") };
  await serve(page, admin, { "/hosts/host3": off });
  await page.goto("/hosts/host3");
  await expect(page.getByText("off for maintenance")).toBeVisible();
  await expect(page.locator(".notice", { hasText: "lost" })).toHaveCount(0);
});
