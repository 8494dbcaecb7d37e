// Tests the pages for quotas and for moving, renaming, adopting and abandoning data.

import { expect, type Page, test } from "@playwright/test";

import type { PoolScan } from "../../src/api/types";
import { admin, answer, host, hosts, operation, serve, viewer, vm } from "./fixtures";
import { click, onChange, submit } from "./steps";

const stopped = vm("web", { state: "stopped", wanted_running: false });

const scan: PoolScan = {
  loose_files: [],
  host: "host1",
  entries: [
    {
      data: "old.raw",
      kind: "unused",
      volume: null,
      uuid: null,
      size_bytes: 2 ** 30,
      variables_of: null,
      problem: null,
    },
  ],
};

/** Answers a change with `reply`, and returns the bodies that the page sends from now on. */
async function bodiesOf(page: Page, request: string, reply: unknown = {}): Promise<unknown[]> {
  const bodies: unknown[] = [];
  await onChange(page, request, (body) => {
    bodies.push(body);
    return reply;
  });
  return bodies;
}

test("a stopped VM moves to a host and a pool", async ({ page }) => {
  await serve(page, admin, { "/vms/web": stopped });
  const bodies = await bodiesOf(page, "POST /vms/web/move");
  await page.goto("/vms/web/migrate");
  await page.getByLabel("Pool", { exact: true }).selectOption("fast");
  await click(page, "Migrate to host2");
  await expect(page).toHaveURL("/vms/web");
  expect(bodies).toEqual([{ to: "host2", pool: "fast" }]);
});

test("a stopped VM is renamed and cloned", async ({ page }) => {
  await serve(page, admin, { "/vms/web": stopped, "/vms/shop": { ...stopped, name: "shop" } });
  const renames = await bodiesOf(page, "POST /vms/web/rename");
  const clones = await bodiesOf(page, "POST /vms/shop/clone", operation("o8"));
  await page.goto("/vms/web");
  await click(page, "Rename");
  await page.getByLabel("New name").fill("shop");
  await submit(page, "Rename");
  await expect(page).toHaveURL("/vms/shop");
  expect(renames).toEqual([{ name: "shop" }]);

  await click(page, "Clone");
  await expect(page.getByRole("dialog")).toContainText("The clone is stopped");
  await page.getByLabel("Name of the new VM").fill("copy");
  await page.keyboard.press("Enter");
  await expect.poll(() => clones).toEqual([{ name: "copy" }]);
});

test("a snapshot of the disks is taken, and a snapshot moves", async ({ page }) => {
  await serve(page);
  const taken = await bodiesOf(page, "POST /vms/web-00000/snapshots");
  const moves = await bodiesOf(page, "POST /snapshots/s7/move");
  await page.goto("/vms/web-00000?tab=snapshots");
  await click(page, "Take a snapshot");
  await page.getByLabel("Store only the disks").check();
  await page.getByLabel("Freeze the file systems").selectOption("require");
  await submit(page, "Take the snapshot");
  await click(page, "Move before-upgrade");
  await page.getByLabel("Target pool").fill("fast");
  await submit(page, "Move");
  expect(taken).toEqual([{ name: null, disks_only: true, freeze: "require" }]);
  expect(moves).toEqual([{ pool: "fast" }]);
});

test("a volume is renamed", async ({ page }) => {
  await serve(page);
  const bodies = await bodiesOf(page, "POST /volumes/archive/rename");
  await page.goto("/storage");
  await click(page, "Rename archive");
  await page.getByLabel("New name").fill("attic");
  await submit(page, "Rename");
  expect(bodies).toEqual([{ name: "attic" }]);
});

test("a volume is protected", async ({ page }) => {
  await serve(page);
  const bodies = await bodiesOf(page, "POST /volumes/archive/protection");
  await page.goto("/storage");
  await click(page, "Protect archive");
  await expect.poll(() => bodies).toEqual([{ protected: true }]);
});

test("data that a scan finds is adopted", async ({ page }) => {
  await serve(page, admin, { "/pools/fast/scan": scan });
  const bodies = await bodiesOf(page, "POST /pools/fast/adopt");
  await page.goto("/storage/pools");
  await click(page, "Scan fast");
  await click(page, "Adopt old.raw");
  await page.getByLabel("Volume", { exact: true }).fill("old");
  await click(page, "Adopt");
  await expect(page.getByRole("dialog", { name: "Scan of pool fast" })).toBeVisible();
  expect(bodies).toEqual([{ data: "old.raw", name: "old", team: null, variables_of: null, replace: false }]);
});

test("a quota shows its usage, and is changed and deleted", async ({ page }) => {
  await serve(page);
  const bodies = await bodiesOf(page, "POST /quotas");
  const deletions = await bodiesOf(page, "DELETE /quotas/team%3Dweb");
  await page.goto("/access");
  await expect(page.getByRole("region", { name: "Quotas" })).toContainText("vCPUs: 12 of 32");
  await click(page, "Change the quota of team=web");
  await page.getByLabel("Storage, GiB").fill("1T");
  await submit(page, "Save");
  expect(bodies).toEqual([{ label: "team=web", storage_mib: 2 ** 20 }]);
  await click(page, "Delete the quota of team=web");
  await submit(page, "Delete the quota");
  expect(deletions).toHaveLength(1);
});

test("a drain can also move local data", async ({ page }) => {
  await serve(page);
  const bodies = await bodiesOf(page, "POST /hosts/host1/drain", host("host1"));
  await page.goto("/maintenance/host1");
  await page.getByLabel("Also move its volumes").check();
  await click(page, "Drain host1");
  await expect.poll(() => bodies).toMatchObject([{ with_data: true }]);
});

test("a drained host that has data is not shown as empty", async ({ page }) => {
  const drained = hosts.find(({ drain }) => drain);
  const left = { ...drained, drain: { ...drained?.drain, remaining_data: "2 volumes" } };
  await serve(page, admin, { "/hosts/host3": left });
  const bodies = await bodiesOf(page, "POST /hosts/host3/drain", left);
  await page.goto("/maintenance/host3");
  await expect(page.getByRole("heading", { name: "host3 runs no VMs: safe to reboot" })).toBeVisible();
  await click(page, "Move the data");
  await expect.poll(() => bodies).toEqual([{ with_data: true }]);
});

for (const [choice, query] of [
  ["", ""],
  ["abandon_data", "?abandon_data=true"],
  ["keep_record", "?keep_record=true"],
] as const) {
  test(`a host is removed with the query "${query}"`, async ({ page }) => {
    await serve(page);
    const queries: string[] = [];
    await page.route("**/api/v1/hosts/host3*", (route) => {
      if (route.request().method() !== "DELETE") return route.fallback();
      queries.push(new URL(route.request().url()).search);
      return answer(route, host("host3"));
    });
    await page.goto("/hosts/host3");
    await click(page, "Remove");
    await page.getByLabel("Data in its local pools").selectOption({ value: choice });
    await submit(page, "Remove host3");
    expect(queries).toEqual([query]);
  });
}

test("a viewer cannot move, rename, scan or set quotas", async ({ page }) => {
  await serve(page, viewer, { "/vms/web": stopped });
  for (const [path, name] of [
    ["/vms/web", "Rename"],
    ["/vms/web-00000?tab=snapshots", "Move before-upgrade"],
    ["/vms/web/migrate", "Migrate to host2"],
    ["/storage/pools", "Scan fast"],
    ["/access", "New quota"],
  ] as const) {
    await page.goto(path);
    const button = page.getByRole("button", { name, exact: true });
    await expect(button).toHaveAccessibleDescription(/Requires the role/);
  }
});
