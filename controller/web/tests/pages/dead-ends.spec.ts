// Every task can be finished, and says how it has ended.

import { expect, type Route, test } from "@playwright/test";

import type { Host, Session } from "../../src/api/types";
import { backupPolicy, backupStatuses, vmBackup } from "./backup-fixtures";
import { admin, answer, drainedHost, host, operation, serve, snapshots, viewer, vm } from "./fixtures";
import { click, onChange, recordChanges, refuse, submit } from "./steps";

const list = (items: unknown[]) => ({ items, next_page: null });
const team: Session = { ...admin, roles: [{ role: "operator", vms: "team=web" }] };

test("a team restores and attaches a backup without naming a pool", async ({ page }) => {
  await serve(page, team, { "/choices": { networks: ["lan"], pools: ["tank"], needs_pool: true } });
  const sent: unknown[] = [];
  for (const verb of ["restore", "attach"]) {
    const request = `POST /vms/${vmBackup.uuid}/backups/${vmBackup.id}/${verb}`;
    await onChange(page, request, (body) => sent.push(body) && operation("o1"));
  }
  await page.goto("/backups/contents");
  await click(page, "Restore shop@1a2b3c4d");
  await page.getByLabel("Name of the new VM").fill("copy");
  await expect(page.getByLabel("Pool")).toHaveCount(0);
  await submit(page, "Create the VM");
  await click(page, "Attach shop@1a2b3c4d");
  await page.getByLabel("VM that gets the disks").fill("copy");
  await submit(page, "Attach");
  expect(sent).toHaveLength(2);
  for (const body of sent) expect(body).not.toHaveProperty("pool");
});

test("the list of newest backups follows the event of a new backup, and is not polled meanwhile", async ({
  page,
}) => {
  let newest = vmBackup;
  const statusOf = (status: (typeof backupStatuses)[number]) => ({ ...status, verified_ms: newest.time_ms });
  await serve(page, admin, {
    "/backups": () => ({ backups: [newest], problems: [], notes: [], incomplete: false }),
    "/backup-status": () => list(backupStatuses.map(statusOf)),
  });
  await page.clock.install();
  const stream = new Promise<Route>((resolve) => void page.route("**/api/v1/events", resolve, { times: 1 }));
  const statusIsRead = page.waitForResponse("**/api/v1/backup-status?*");
  await page.goto("/backups/contents");
  await (await statusIsRead).finished();
  await expect(page.getByRole("link", { name: "shop@1a2b3c4d" })).toBeVisible();
  const reads: string[] = [];
  page.on("request", (request) => request.url().includes("/backup-status") && reads.push(request.url()));
  await page.clock.fastForward(30_000);
  await page.evaluate(async () => (await fetch("/api/v1/session")).status);
  expect(reads).toEqual([]);
  newest = { ...vmBackup, id: "5e6f7a8b", time_ms: vmBackup.time_ms + 1000 };
  await (
    await stream
  ).fulfill({ contentType: "text/event-stream", body: 'data: {"subject": "operation/o1"}\n\n' });
  await expect(page.getByRole("link", { name: "shop@5e6f7a8b" })).toBeVisible();
});

test("the snapshots of a deleted VM are at its address and in the trash", async ({ page }) => {
  const items = [{ ...snapshots[0], vm: "gone", vm_deleted: true }];
  await serve(page, admin, { "/snapshots": list(items) });
  await refuse(page, "GET /vms/gone", "vm_not_found");
  await onChange(page, "DELETE /snapshots/s7", () => items.shift());
  const panel = page.getByRole("region", { name: "Snapshots of deleted VMs" });
  for (const path of ["/vms/gone", "/storage/trash"]) {
    await page.goto(path);
    await expect(panel).toContainText("of gone");
    await expect(panel.getByRole("button")).toHaveText(["New VM", "Move", "Delete"]);
  }
  await click(page, "Delete before-upgrade (s7)");
  await submit(page, "Delete the snapshot");
  await expect(panel).toHaveCount(0);
});

test("a policy that keeps all backups is paused, and takes a time without its zero", async ({ page }) => {
  const keep = { last: 0, hourly: 0, daily: 0, weekly: 0, monthly: 0, yearly: 0 };
  const policy = { ...backupPolicy, keep };
  const sent: unknown[] = [];
  await serve(page, admin, { "/backup-policies": list([policy]) });
  await onChange(page, `PATCH /backup-policies/${policy.name}`, (body) => sent.push(body) && policy);
  await page.goto("/backups/policies");
  await click(page, `Change ${policy.name}`);
  await expect(page.getByLabel("Keep all backups")).toBeChecked();
  await page.getByLabel("Paused").check();
  await page.getByLabel("Times of day").fill("4:05, 18:00");
  await submit(page, "Save");
  expect(sent).toEqual([{ paused: true, times: ["04:05", "18:00"] }]);
});

test("a viewer changes the own password", async ({ page }) => {
  const sent: unknown[] = [];
  await serve(page, viewer);
  await onChange(page, "POST /session/password", (body) => sent.push(body) && {});
  await page.goto("/access");
  await click(page, "Change your password");
  await page.getByLabel("Current password").fill("correct horse battery");
  await page.getByLabel("New password", { exact: true }).fill(" staple the other horse");
  await expect(page.getByRole("button", { name: "Change the password" })).toHaveAccessibleDescription(
    "The two new passwords differ",
  );
  await page.getByLabel("New password again").fill(" staple the other horse");
  await submit(page, "Change the password");
  expect(sent).toEqual([
    { current_password: "correct horse battery", new_password: " staple the other horse" },
  ]);
});

test("a restored host names the VMs that are back, and those that are not", async ({ page }) => {
  let current: Host = drainedHost("host3");
  await serve(page, admin, { "/hosts/host3": () => current });
  await page.route("**/api/v1/vms?*", (route) => answer(route, list([vm("web-003")])));
  await onChange(page, "POST /hosts/host3/restore", () => (current = host("host3")));
  await page.goto("/maintenance/host3");
  await click(page, "Restore and migrate VMs back");
  await expect(page.getByText("Back on host3: web-003")).toBeVisible();
  await expect(page.getByText("Not back on host3: db-001")).toBeVisible();
});

test("Escape does not hide the results of a bulk deletion", async ({ page }) => {
  await serve(page);
  await page.route("**/api/v1/vms/**", (route) =>
    route.request().method() === "GET" ? route.fallback() : undefined,
  );
  const changes = recordChanges(page);
  await page.goto("/vms?search=web-0000");
  await expect(page.getByText("10 VMs match")).toBeVisible();
  await page.getByLabel("Select all loaded VMs").check();
  await click(page, "Delete");
  await click(page, "Delete 10 VMs");
  await expect.poll(() => changes).toHaveLength(4);
  for (let press = 0; press < 3; press += 1) await page.keyboard.press("Escape");
  await click(page, "Skip the rest");
  await expect(page.getByRole("dialog")).toContainText("0 accepted, 0 refused, 4 unanswered, 6 skipped");
});
