// Tests the Ceph section, and the maintenance of hosts that run Ceph.

import { expect, type Page, test } from "@playwright/test";

import { ceph, disk } from "./ceph-fixtures";
import { admin, answer, host, hosts, serve, viewer } from "./fixtures";
import { problem, problemList } from "./problem-fixtures";
import { click, onChange, recordChanges, refuse, submit } from "./steps";

const daemons = { osds: 1, monitors: 1, memory_mib: 8192, has_permit: false };
const storageHost = host("host1", { ceph: daemons });
const drained = (changes: object) => ({ ...storageHost, drain: { ...hosts[2]?.drain, ...changes } });
const pathOf = (osd: number) => `/hosts/host${osd}/ceph-disks/${disk(osd).id}`;
const row = (page: Page, name: string) => page.getByRole("row").filter({ hasText: name });
const tab = (page: Page) => page.getByRole("link", { name: "Ceph", exact: true });

/** Accepts each DELETE request, and returns their query strings. */
async function deletions(page: Page): Promise<string[]> {
  const queries: string[] = [];
  await page.route("**/api/v1/**", (route) => {
    if (route.request().method() !== "DELETE" || route.request().url().includes("/dry-run/"))
      return route.fallback();
    queries.push(new URL(route.request().url()).search);
    return answer(route, {});
  });
  return queries;
}

test("a viewer sees health, space, disks and remedies, and cannot remove a disk", async ({ page }) => {
  await serve(page, viewer);
  await page.goto("/storage");
  await tab(page).click();
  const panel = page.getByRole("region", { name: "Ceph" });
  for (const text of ["warning", "60.0 GiB of 900.0 GiB", "Remedy: replace the disk", "mon.host1"]) {
    await expect(panel).toContainText(text);
  }
  await expect(row(page, "osd.2")).toContainText("host2, /dev/nvme1n1, serial S2");
  await expect(panel.locator("td .status")).toHaveText(["up", "down", "out", "up"]);
  await expect(page.getByText("host3 took the maintenance permit")).toBeVisible();
  for (const name of ["Remove osd.1", "Cancel removal of osd.3"]) {
    await expect(page.getByRole("button", { name })).toHaveAttribute("aria-disabled", "true");
  }
});

test("a cluster without Ceph has no tab for it", async ({ page }) => {
  await serve(page, admin, { "/ceph": { clusters: [], permit: null } });
  await page.goto("/storage/ceph");
  await expect(page.getByText("The cluster uses no Ceph")).toBeVisible();
  await page.getByRole("link", { name: "Pools" }).click();
  await expect(page.getByRole("region", { name: "Pools" })).toBeVisible();
  await expect(tab(page)).toHaveCount(0);
});

test("a team neither sees nor reads Ceph", async ({ page }) => {
  let reads = 0;
  const team = { ...viewer, roles: [{ role: "operator" as const, vms: "team=web" }] };
  await serve(page, team, { "/ceph": () => (reads += 1) });
  await page.goto("/storage/images");
  await expect(page.getByRole("row").first()).toBeVisible();
  await expect(tab(page)).toHaveCount(0);
  expect(reads).toBe(0);
});

test("a disk of a silent, unmanaged Ceph is neither up nor removable", async ({ page }) => {
  const disks = [disk(1, { up: null, in: null })];
  await serve(page, admin, { "/ceph": ceph({ managed: false, health: "unknown", disks }) });
  await page.goto("/storage/ceph");
  await expect(row(page, "osd.1").locator(".status")).toHaveText("unknown");
  await expect(row(page, "osd.1").getByRole("button")).toHaveCount(0);
});

test("an administrator removes a disk and cancels that", async ({ page }) => {
  let current = disk(1);
  await serve(page, admin, { "/ceph": () => ceph({ disks: [current] }) });
  const remove = `DELETE ${pathOf(1)}`;
  const cancel = `POST ${pathOf(1)}/cancel-removal`;
  await onChange(page, remove, () => (current = disk(1, { phase: "leaving" })));
  await onChange(page, cancel, () => (current = disk(1, { phase: "returning" })));
  const changes = recordChanges(page);
  await page.goto("/storage/ceph");
  await click(page, "Remove osd.1");
  await submit(page, "Remove osd.1");
  await expect(row(page, "osd.1")).toContainText("leaving");
  await click(page, "Cancel removal of osd.1");
  await expect(row(page, "osd.1")).toContainText("returning");
  expect(changes).toEqual([remove, cancel]);
});

test("a refused removal stays in its dialog with the reason", async ({ page }) => {
  await serve(page);
  await refuse(page, `DELETE ${pathOf(1)}`, "ceph_unsafe");
  await page.goto("/storage/ceph");
  await click(page, "Remove osd.1");
  await page.getByRole("dialog").getByRole("button", { name: "Remove osd.1" }).click();
  await expect(page.getByRole("dialog")).toContainText("ceph_unsafe");
});

test("a dead disk's data is given up only after a second confirmation", async ({ page }) => {
  await serve(page);
  const queries = await deletions(page);
  await page.goto("/storage/ceph");
  await click(page, "Remove osd.2");
  await page.getByLabel("Data on the disk").selectOption("lost");
  await submit(page, "Remove osd.2");

  await click(page, "Remove osd.2");
  await page.getByLabel("Data on the disk").selectOption("abandon_data");
  const button = page.getByRole("dialog").getByRole("button", { name: "Remove osd.2" });
  await expect(button).toHaveAttribute("aria-disabled", "true");
  await page.getByLabel("I accept that volumes may lose data").check();
  await submit(page, "Remove osd.2");
  expect(queries).toEqual(["?lost=true", "?lost=true&abandon_data=true"]);
});

test("the overview leads to the problems of a Ceph on the hosts", async ({ page }) => {
  const title = "Ceph disk osd.2 on host2 is down";
  await serve(page, admin, { "/problems": problemList(problem("ceph_disk_down", "osd/2", title)) });
  await page.goto("/");
  await page.getByRole("link", { name: title }).click();
  await expect(page).toHaveURL("/storage/ceph");
});

test("a drain shows why it waits for Ceph", async ({ page }) => {
  const ceph_obstacle = { code: "ceph_unsafe", message: "waiting for Ceph: osd.2 on host2 is down" };
  await serve(page, admin, { "/hosts/host1": drained({ phase: "moving", ceph_obstacle }) });
  await page.goto("/maintenance/host1");
  await expect(page.getByText(ceph_obstacle.message)).toBeVisible();
});

test("a drain that ignores Ceph is not called safe", async ({ page }) => {
  let current: unknown = storageHost;
  await serve(page, admin, { "/hosts/host1": () => current });
  await onChange(page, "POST /hosts/host1/drain", (body) => (current = drained(body as object)));
  await page.goto("/maintenance/host1");
  await page.getByLabel("Do not wait for Ceph").check();
  await click(page, "Drain host1");
  await expect(page.getByRole("heading", { name: "host1 is empty: Ceph was not asked" })).toBeVisible();
  await expect(page.getByText("safe to reboot")).toHaveCount(0);
});

test("a host can be removed although Ceph needs it", async ({ page }) => {
  await serve(page, admin, { "/hosts/host1": { ...storageHost, vms: 0 } });
  const queries = await deletions(page);
  await page.goto("/hosts/host1");
  await click(page, "Remove");
  await page.getByLabel("even if Ceph needs").check();
  await submit(page, "Remove host1");
  expect(queries).toEqual(["?ignore_ceph=true"]);
});
