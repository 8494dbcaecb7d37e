// Tests that buttons send the right request and that the page then shows the updated state.

import { expect, type Locator, test } from "@playwright/test";

import type { DrainPhase, Host, Migration } from "../../src/api/types";
import { host, hosts, migration, serve, snapshots, UUID, status, vm } from "./fixtures";
import { click, onChange, submit } from "./steps";

test("the join command has existing pools and bridges, and the host appears", async ({ page }) => {
  const items = [...hosts, host("odd", { pools: ["a b", "ceph1", "local-odd"] })];
  await serve(page, undefined, { "/hosts": { items, next_page: null } });
  await onChange(page, "POST /join-tokens", () => ({
    text: "id.secret",
    token: { expires_ms: Date.now() + 3_600_000 },
  }));
  await page.goto("/add/host");
  await click(page, "Show the join command");
  await expect(page.getByText("ctl join")).toHaveText(
    "ctl join id.secret --pool 'a b'=FOLDER --pool default=FOLDER --pool fast=FOLDER --bridge lan=BRIDGE --bridge storage=BRIDGE",
  );
  await expect(page.getByText("Replace each FOLDER")).toBeVisible();
  await expect(page.getByText("Replace each BRIDGE")).toBeVisible();
  await expect(page.getByText("Waiting for the host")).toBeVisible();
  items.push(host("host5"));
  await expect(page.getByText("has joined the cluster")).toHaveText(/^host5 has joined/);
});

test("a pending detach is shown, and can be withdrawn", async ({ page }) => {
  const web = vm("web");
  const { disks } = web.spec;
  disks.splice(1);
  for (const disk of disks) Object.assign(disk, { volume: "data", read_only: false, detaching: true });
  await serve(page, undefined, { "/vms/web": web });
  await onChange(page, "POST /vms/web/disks", (body) => {
    expect(body).toEqual({ volume: "data", read_only: false });
    for (const disk of disks) disk.detaching = false;
    return web;
  });
  await page.goto("/vms/web?tab=disks");
  const panel = page.getByRole("region", { name: "Disks" });
  await expect(panel).toContainText("detaching");
  await click(page, "Keep data");
  await expect(panel).not.toContainText("detaching");
});

test("disks and NICs are attached to a running VM, and detached", async ({ page }) => {
  const web = vm("web");
  const { disks, nics } = web.spec;
  await serve(page, undefined, { "/vms/web": web });
  await onChange(page, "POST /vms/web/disks", (body) => {
    expect(body).toEqual({ volume: "data", read_only: true });
    disks.push({
      volume: "data",
      read_only: true,
      serial: null,
      error: null,
      trouble: null,
      limits: null,
      io_path: null,
      detaching: false,
    });
    return web;
  });
  await onChange(page, "POST /vms/web/nics", (body) => {
    expect(body).toEqual({ network: "dmz", ip: null });
    nics.push({
      network: "dmz",
      mac: "52:54:00:00:00:02",
      ip: "10.9.0.2",
      seen: [],
      problem: null,
      unplugged: false,
      detaching: false,
      link_down: false,
      addresses: [],
      macs: [],
      vlans: [],
      limits: null,
    });
    return web;
  });
  await onChange(page, "DELETE /vms/web/disks/data", () => disks.pop() && web);
  await onChange(page, "DELETE /vms/web/nics/52%3A54%3A00%3A00%3A00%3A02", () => nics.pop() && web);
  await page.goto("/vms/web?tab=disks");

  const diskPanel = page.getByRole("region", { name: "Disks" });
  await diskPanel.getByRole("button", { name: "Attach" }).click();
  await page.getByRole("dialog").getByLabel("Volume").fill("data");
  await page.getByLabel("Read-only").check();
  await submit(page, "Attach");
  await click(page, "Detach data");
  await submit(page, "Detach data");
  await expect(diskPanel.getByRole("row")).toHaveText([/web-root/, /shared-tools/]);

  await page.getByRole("link", { name: "Network", exact: true }).click();
  const nicPanel = page.getByRole("region", { name: "NICs" });
  await nicPanel.getByRole("button", { name: "Attach" }).click();
  await page.getByRole("dialog").getByLabel("Network").fill("dmz");
  await submit(page, "Attach");
  await click(page, "Detach the NIC in dmz");
  await expect(page.getByRole("dialog")).toContainText("10.9.0.2 may go to another VM");
  await submit(page, "Detach the NIC");
  await expect(nicPanel.getByRole("row")).toHaveText([/lan/]);
});

test("a snapshot is taken, restored in place and as a new VM, and deleted", async ({ page }) => {
  const web = vm("web");
  const items: unknown[] = [];
  const restores: unknown[] = [];
  await serve(page, undefined, { "/vms/web": web, "/snapshots": { items, next_page: null } });
  await onChange(page, "POST /vms/web/snapshots", (body) => {
    items.push({ ...snapshots[0], ...(body as object), vm: "web" });
    return items[0];
  });
  await onChange(page, "POST /vms/web/stop", () => Object.assign(web, { state: "stopped" }));
  await onChange(page, "POST /snapshots/s7/restore", (body) => {
    restores.push(body);
    return Object.assign(web, { state: "running" });
  });
  await onChange(page, "DELETE /snapshots/s7", () => items.pop());
  await page.goto("/vms/web?tab=snapshots");
  await click(page, "Take a snapshot");
  await page.getByRole("dialog").getByLabel("Name").fill("monday");
  await submit(page, "Take the snapshot");
  const restore = page.getByRole("button", { name: "Restore monday" });
  await expect(restore).toHaveAccessibleDescription(/Stop web first/);

  await click(page, "Stop");
  await submit(page, "Stop web");
  await restore.click();
  await submit(page, "Restore");
  await click(page, "New VM from monday");
  await page.getByLabel("Name of the new VM").fill("copy");
  await submit(page, "Create");
  await expect(page).toHaveURL("/vms/copy");
  expect(restores).toEqual([{}, { clone: "copy", new_addresses: true }]);

  await page.goBack();
  await expect(page.getByRole("heading", { level: 1, name: "web" })).toBeVisible();
  await click(page, "New VM from monday");
  await page.getByLabel("Name of the new VM").fill("cold");
  await page.getByLabel("Restore only the disks").check();
  await expect(page.getByLabel("Assign new addresses")).toBeHidden();
  await submit(page, "Create");
  await expect(page).toHaveURL("/vms/cold");
  expect(restores.at(-1)).toEqual({ clone: "cold", disks_only: true });

  await page.goBack();
  await expect(page.getByRole("heading", { level: 1, name: "web" })).toBeVisible();
  await click(page, "Delete monday");
  await submit(page, "Delete the snapshot");
  await expect(page.getByRole("region", { name: "Snapshots" })).toContainText("No snapshots");
});

test("a size is typed with a unit, and an invalid one is not sent", async ({ page }) => {
  const web = vm("web", { state: "stopped" });
  const changes: unknown[] = [];
  await serve(page, undefined, { "/vms/web": web });
  await onChange(page, "PATCH /vms/web", (body) => {
    changes.push(body);
    return web;
  });
  await page.goto("/vms/web");
  await click(page, "Change");
  const memory = page.getByLabel("Memory, MiB");
  await memory.fill("3GB");
  await expect(memory).toHaveAccessibleDescription(/^3,072 MiB/);
  await memory.fill("lots");
  await expect(memory).toHaveAccessibleDescription(/^Enter a positive number of MiB/);
  await click(page, "Save");
  await memory.fill("1.5G");
  await submit(page, "Save");
  expect(changes).toEqual([{ memory_mib: 1536 }]);
});

test("a CD is inserted, booted once and ejected", async ({ page }) => {
  const web = vm("web");
  Object.assign(web.spec, { boot: "uefi", cd_drive: true });
  const changes: unknown[] = [];
  await serve(page, undefined, { "/vms/web": web });
  await onChange(page, "PATCH /vms/web", (body) => {
    changes.push(body);
    Object.assign(web.spec, body);
    return web;
  });
  await page.goto("/vms/web?tab=disks");
  const panel = page.getByRole("region", { name: "Boot", exact: true });
  await click(page, "Insert CD");
  await page.getByLabel("ISO image").fill("setup.iso");
  await submit(page, "Insert");
  await click(page, "Boot settings");
  await page.getByLabel("Next boot").selectOption("cdrom");
  await submit(page, "Save");
  await expect(panel).toContainText("setup.iso");
  await click(page, "Eject");
  await expect(panel).not.toContainText("setup.iso");
  expect(changes).toEqual([{ cdrom: "setup.iso" }, { boot_once: "cdrom" }, { cdrom: null }]);
});

test("the boot disk and the network are chosen in the boot settings", async ({ page }) => {
  const web = vm("web");
  Object.assign(web.spec, { boot: "uefi", cd_drive: true });
  const changes: unknown[] = [];
  await serve(page, undefined, { "/vms/web": web });
  await onChange(page, "PATCH /vms/web", (body) => {
    changes.push(body);
    Object.assign(web.spec, body);
    return web;
  });
  await page.goto("/vms/web?tab=disks");
  await click(page, "Boot settings");
  await page.getByLabel("Boot order").selectOption("network, disk");
  await page.getByLabel("Boot disk").selectOption("shared-tools");
  await submit(page, "Save");
  const panel = page.getByRole("region", { name: "Boot", exact: true });
  await expect(panel).toContainText("network, then disks");
  await expect(panel).toContainText("volume shared-tools");
  expect(changes).toEqual([{ boot_disk: "shared-tools", boot_order: ["network", "disk"] }]);
});

test("a VM restarts gracefully, and is then forced", async ({ page }) => {
  const web = vm("web");
  const restarts: unknown[] = [];
  await serve(page, undefined, { "/vms/web": web });
  await onChange(page, "POST /vms/web/restart", (body) => {
    restarts.push(body);
    const notes = [
      { tone: "busy", code: "restarting", message: "waiting for the guest to shut down" } as const,
    ];
    return Object.assign(web, { restarting: true, status: status("restarting", "busy", { notes }) });
  });
  await page.goto("/vms/web");
  await expect(page.getByRole("region", { name: "Status" })).toContainText(UUID);
  await click(page, "Restart");
  await submit(page, "Restart web");
  await expect(page.locator(".status", { hasText: "restarting" })).toBeVisible();
  await expect(page.getByText("waiting for the guest to shut down")).toBeVisible();

  await click(page, "Restart");
  await page.getByLabel("Force the restart").check();
  await expect(page.getByRole("dialog")).toContainText("unwritten data is lost");
  await submit(page, "Restart web");
  expect(restarts).toEqual([{ force: false }, { force: true }]);
});

test("a deletion names the volumes and snapshots that stay", async ({ page }) => {
  await serve(page);
  const left_behind = { volumes: ["shared-tools", "web-root"], snapshots: ["s7"] };
  await onChange(page, "DELETE /vms/web", () => vm("web", { deleting: true, left_behind }));
  await page.goto("/vms/web");
  await click(page, "Delete");
  await submit(page, "Delete web");
  await expect(page.getByText("web is being deleted")).toHaveText(
    "web is being deleted; these volumes stay: shared-tools, web-root; these snapshots stay: s7",
  );
});

test.describe("on a phone", () => {
  test.use({ viewport: { width: 360, height: 740 } });

  const overflow = (box: Locator) => box.evaluate((element) => element.scrollWidth - element.clientWidth);

  test("rules, kernel and cloud-init of a stopped VM change in one request", async ({ page }) => {
    const web = vm("web", { state: "stopped", wanted_running: false });
    web.spec.cmdline = "quiet";
    web.spec.cloud_init = { user_data_bytes: 20, hostname: null, ssh_keys: [], own_network_config: true };
    const changes: unknown[] = [];
    await serve(page, undefined, { "/vms/web": web });
    await onChange(page, "PATCH /vms/web", (body) => {
      changes.push(body);
      return Object.assign(web, { state: "running", wanted_running: true });
    });
    await page.goto("/vms/web");
    await click(page, "Change");
    const dialog = page.getByRole("dialog");
    await dialog.getByLabel("CPU profile").selectOption("host");
    await dialog.getByText("Kernel and cloud-init").click();
    await dialog.getByLabel("Kernel").fill("linux");
    await dialog.getByLabel("Initrd").fill("linux-initrd");
    await dialog.getByLabel("Command line").clear();
    await dialog.getByLabel("New user data").fill("#cloud-config\n");
    await dialog.getByLabel("Remove the network configuration").check();
    await click(page, "Remove the rule web");
    await click(page, "Add a rule");
    await dialog.getByLabel("Group", { exact: true }).fill("db");
    expect(await overflow(dialog)).toBe(0);
    await submit(page, "Save");
    expect(changes).toEqual([
      {
        cpu_profile: "host",
        kernel: "linux",
        initrd: "linux-initrd",
        cmdline: null,
        cloud_init: { user_data: "#cloud-config\n", network_config: null },
        placement_rules: [
          { kind: "on", name: "rack=a", preferred: true },
          { kind: "apart", name: "db", preferred: false },
        ],
      },
    ]);

    await click(page, "Change");
    await expect(dialog).toContainText("can be changed only while the VM is stopped");
    await expect(dialog.getByText("Kernel and cloud-init")).toHaveCount(0);
  });

  test("a snapshot of a deleted VM is marked, and cannot be restored in place", async ({ page }) => {
    const own = { ...snapshots[0], name: "nightly" };
    const items = [{ ...own, id: "s3", vm_uuid: null, vm_deleted: true }, own];
    await serve(page, undefined, { "/snapshots": { items, next_page: null } });
    await onChange(page, "DELETE /snapshots/s3", () => items.shift());
    await page.goto("/vms/web-00000?tab=snapshots");
    const panel = page.getByRole("region", { name: "Snapshots" });
    const old = panel.getByRole("row").filter({ hasText: "of a deleted VM" });
    await expect(old.getByRole("button")).toHaveText(["New VM", "Move", "Delete"]);
    expect(await overflow(panel.locator(".scroll"))).toBe(0);
    await click(page, "Delete nightly (s3)");
    await submit(page, "Delete the snapshot");
    await expect(panel.locator("tbody th")).toHaveText(["nightly"]);
  });
});

test("a migration is cancelled", async ({ page }) => {
  let current: Migration = migration;
  await serve(page, undefined, { "/migrations/m42": () => current });
  await onChange(page, "POST /migrations/m42/cancel", () => {
    return (current = { ...migration, phase: "aborted", ended_in: "pre-copy", progress: null });
  });
  await page.goto("/migrations/m42");
  await click(page, "Cancel the migration");
  await submit(page, "Cancel the migration");
  await expect(page.getByText("web-00002 stayed on host1")).toBeVisible();
  await expect(page.getByRole("button", { name: "Cancel the migration" })).toHaveCount(0);
});

test("a drain is aborted", async ({ page }) => {
  const { cordon = null, drain } = hosts.find((each) => each.drain) ?? {};
  const inPhase = (phase: DrainPhase): Host =>
    host("host3", { cordon, drain: drain ? { ...drain, phase } : null });
  let current = inPhase("moving");
  await serve(page, undefined, { "/hosts/host3": () => current });
  await onChange(page, "POST /hosts/host3/abort-drain", () => (current = inPhase("aborted")));
  await page.goto("/maintenance/host3");
  await expect(page.getByText("2 of 14 drained")).toBeVisible();
  await click(page, "Abort");
  await expect(page.getByText("migrated VMs stay on their new hosts")).toBeVisible();
  await expect(page.getByRole("button", { name: "Drain host3" })).toBeVisible();
  await expect(page.getByRole("button", { name: "Restore and migrate VMs back" })).toBeVisible();
});
