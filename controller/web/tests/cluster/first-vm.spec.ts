// From an empty cluster to a running VM, a disk move and a drain, behind nginx. Every change is made on a page.
// chaos-tests/operators/test_first_vm.py provides the cluster, and a disk image that boots the probe guest.

import { statSync } from "node:fs";

import { expect, type Page, test } from "@playwright/test";

import { click, recordChanges, submit } from "../pages/steps";
import { call, logIn } from "./session";
import { failOnPageErrors, hostOf, ping, terminal } from "./steps";

const { DROVER_IMAGE: imageFile = "", DROVER_IMAGE_URL: imageUrl = "" } = process.env;
const SSH_KEY = `ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAI${"A".repeat(43)} ada`;
const FAILED_CREATION = { kind: "vm-creation", state: "failed" };

test.describe.configure({ mode: "serial" });
test.use({ viewport: { width: 1100, height: 800 } });
failOnPageErrors();

const follow = (page: Page, name: string) => page.getByRole("link", { name, exact: true }).first().click();

async function expectNone(page: Page, ...lists: string[]): Promise<void> {
  for (const list of lists)
    expect(await call(page, `GET /${list}?consistent=true`), list).toMatchObject({ items: [] });
}

test("the first page is at most 300 kB on the wire", async ({ page }) => {
  await logIn(page, "/");
  await expect(page.getByRole("region", { name: "Hosts" })).toContainText("host1");
  const sizes = await page.evaluate(() =>
    performance
      .getEntries()
      .filter((entry) => entry instanceof PerformanceResourceTiming)
      .map((entry) => entry.encodedBodySize),
  );
  const sum = sizes.reduce((total, size) => total + size);
  expect(sum).toBeGreaterThan(10_000);
  expect(sum).toBeLessThanOrEqual(300_000);
});

test("one form creates a running VM, even after a failed step", async ({ page }) => {
  await logIn(page, "/");
  await expectNone(page, "images", "networks", "volumes", "vms");
  await follow(page, "New VM");
  await page.getByLabel("Name").fill("shop");
  await page.getByLabel("vCPUs").fill("1");
  await page.getByLabel("Memory").fill("32");
  await page.getByLabel("Network").selectOption("lan");
  await page.getByLabel("SSH keys").fill(SSH_KEY.slice(0, 40));
  await click(page, "Upload one");
  await page.getByLabel("File").setInputFiles(imageFile);
  await page.getByLabel("Disk size").fill("64M");
  await click(page, "Create");
  await expect(page.getByRole("alert")).toContainText(/key/);
  await expect
    .poll(() => call(page, "GET /operations?subject=vm/shop"))
    .toMatchObject({ items: expect.arrayContaining([expect.objectContaining(FAILED_CREATION)]) });
  await expectNone(page, "networks", "volumes", "vms");

  const changes = recordChanges(page);
  await expect(page.getByLabel("Network")).toContainText("create lan");
  await page.getByLabel("SSH keys").fill(SSH_KEY);
  await click(page, "Create");
  await expect(page.getByRole("region", { name: "Status" })).toContainText(/Runs on\s*host\d/);
  expect(changes).toEqual(["POST /operations", "POST /networks", "POST /volumes", "POST /vms"]);
  // The guest boots from its disk, and halts if it has no NIC.
  await follow(page, "Console");
  await ping(page, "hello");
});

test("the guest keeps running while its disk moves and its host is drained", async ({ page, context }) => {
  await logIn(page, "/storage");
  const watcher = await context.newPage();
  await watcher.goto("/vms/shop/console");
  await ping(watcher, "before");
  const row = page.getByRole("row", { name: /^shop-root/ });
  await expect(row).toContainText(/default.*ready/);
  await click(page, "Move shop-root");
  await page.getByLabel("Target pool").selectOption("fast");
  await submit(page, "Move");
  await expect(row).toContainText(/fast64 MiB.*ready/);
  await ping(watcher, "moved");

  const host = await hostOf(page, "shop");
  await follow(page, "Hosts");
  await follow(page, host);
  await page.getByRole("main").getByRole("link", { name: "Maintenance" }).click();
  await click(page, `Drain ${host}`);
  await expect(page.getByRole("heading", { name: `${host} is empty: safe to reboot` })).toBeVisible();
  expect(await hostOf(page, "shop")).not.toBe(host);
  await ping(watcher, "drained");
  await expect(terminal(watcher)).not.toContainText(/LOST|restarted/);
  expect(await call(page, "GET /vms/shop")).toMatchObject({ restarts: 0 });
});

test("the VM is cloned although its tab is closed, and no snapshot stays", async ({ page, context }) => {
  await logIn(page, "/operations");
  const tab = await context.newPage();
  await tab.goto("/vms/shop");
  await click(tab, "Clone");
  await tab.getByLabel("Name of the new VM").fill("staging");
  await Promise.all([tab.waitForResponse("**/api/v1/vms/shop/clone"), tab.keyboard.press("Enter")]);
  await tab.close();
  const ended = page.getByRole("region", { name: "Ended" });
  await expect(ended.getByRole("row", { name: "clone shop as staging" })).toContainText("succeeded");
  await hostOf(page, "staging");
  await expectNone(page, "snapshots");
  await follow(page, "Storage");
  await expect(page.getByRole("rowheader")).toHaveText(["shop-root", "staging-shop-root"]);
});

test("an image is imported from a URL, and deleted", async ({ page }) => {
  await logIn(page, "/storage/images");
  await click(page, "Add an image");
  await page.getByLabel("Source").selectOption("url");
  await page.getByLabel("URL").fill(imageUrl);
  await page.getByLabel("Store as").fill("second.raw");
  await submit(page, "Add");
  const row = page.getByRole("row", { name: /^second.raw/ });
  await expect(row).toHaveText([/disk.*3 hosts/]);

  // The refusal of an upload reaches the page although the controller does not read the file.
  await click(page, "Add an image");
  await page.getByLabel("File").setInputFiles(imageFile);
  await page.getByLabel("Store as").fill(".hidden");
  await click(page, "Add");
  await expect(page.getByRole("alert")).toContainText("invalid image name");
  await click(page, "Cancel");

  await click(page, "Delete second.raw");
  await submit(page, "Delete second.raw");
  await expect(row).toHaveCount(0);
});

test("a network is created, changed and deleted", async ({ page }) => {
  await logIn(page, "/networks");
  await click(page, "New network");
  await page.getByLabel("Kind").selectOption("vxlan");
  await page.getByLabel("Name").fill("wide");
  await page.getByLabel("VNI").fill("7");
  await page.getByLabel("Subnet").fill("10.1.0.0/24");
  await submit(page, "Create");
  await click(page, "Change addresses");
  await page.getByLabel("Range").fill("10.1.0.100-10.1.0.199");
  await submit(page, "Save");
  await expect(page.getByRole("main")).toContainText(/VXLAN 7.*10.1.0.100-10.1.0.199/);
  await click(page, "Delete");
  await submit(page, "Delete wide");
  await expect(page.getByRole("rowheader")).toHaveText(["lan"]);
});

test("the policy is changed, and a backup is downloaded", async ({ page }) => {
  await logIn(page, "/cluster");
  await click(page, "Change the policy");
  await page.getByLabel("Host failures to tolerate").fill("2");
  await submit(page, "Save");
  await expect(page.getByRole("region", { name: "Policy" })).toContainText("tolerate2");
  await expect(page.getByRole("region", { name: "Certificates" })).toContainText("Host host1");
  const [download] = await Promise.all([page.waitForEvent("download"), click(page, "Download a backup")]);
  expect(download.suggestedFilename()).toMatch(/^drover-.*\.backup$/);
  expect(statSync(await download.path()).size).toBeGreaterThan(1000);
});
