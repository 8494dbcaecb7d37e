// The form for a new VM, above all when it cannot finish. tests/cluster/first-vm.spec.ts has a real run.

import { expect, type Page, test } from "@playwright/test";

import { admin, type Answers, lan, serve, vm, volume } from "./fixtures";
import { click, onChange, recordChanges, refuse } from "./steps";

const CREATED = ["POST /networks", "POST /volumes"];
const DELETED = ["DELETE /volumes/shop-root", "DELETE /networks/nat0"];

/** Fills the form for a VM with a new network, and returns the changes that follow. */
async function fill(page: Page, image: string, answers: Answers = {}, isDiskNew = true): Promise<string[]> {
  await serve(page, admin, { "/networks/nat0": {}, ...answers });
  await refuse(page, "GET /vms/shop", "vm_not_found");
  if (isDiskNew) await refuse(page, "GET /volumes/shop-root", "volume_not_found", 1);
  await page.goto("/add/vm");
  await page.getByLabel("Name").fill("shop");
  await page.getByLabel("Network").selectOption({ label: "create nat0 (NAT)" });
  await page.getByLabel("Image", { exact: true }).fill(image);
  return recordChanges(page);
}

for (const [names, choice, nics] of [
  [["lan"], null, [{ network: "lan" }]],
  [["lan"], "none", []],
  [["lan", "dmz"], null, []],
] as const) {
  test(`with the networks ${names.join()} and the choice ${choice}, a VM gets ${nics.length} NICs`, async ({
    page,
  }) => {
    const items = names.map((name) => ({ ...lan, name }));
    await serve(page, admin, { "/networks": { items, next_page: null } });
    await refuse(page, "GET /vms/shop", "vm_not_found", 1);
    const bodies: unknown[] = [];
    await onChange(page, "POST /vms", (body) => bodies.push(body));
    await page.goto("/add/vm");
    await expect(page.getByLabel("Network")).toContainText("lan (bridge)");
    if (choice) await page.getByLabel("Network").selectOption({ label: choice });
    await page.getByLabel("Name").fill("shop");
    await page.getByLabel("Boots from").selectOption("volume");
    await page.getByLabel("Volume", { exact: true }).fill("archive");
    await click(page, "Create");
    await expect.poll(() => bodies).toMatchObject([{ nics }]);
  });
}

test("an ISO becomes a CD beside an empty disk", async ({ page }) => {
  await fill(page, "setup.iso");
  const bodies: unknown[] = [];
  for (const request of [...CREATED, "POST /vms"]) await onChange(page, request, (body) => bodies.push(body));
  await click(page, "Create");
  await expect(page).toHaveURL("/vms/shop");
  expect(bodies).toEqual([
    { name: "nat0", nat: true },
    { name: "shop-root", pool: null, size_bytes: 20 * 2 ** 30 },
    expect.objectContaining({
      cdrom: "setup.iso",
      disks: [{ volume: "shop-root" }],
      nics: [{ network: "nat0" }],
    }),
  ]);
});

test("the disk of a deleted VM is neither reused nor deleted", async ({ page }) => {
  const changes = await fill(page, "debian.qcow2", {}, false);
  await click(page, "Create");
  await expect(page.getByRole("alert")).toContainText("Volume shop-root already exists");
  expect(changes).toEqual([]);
});

test("a volume that somebody else creates meanwhile is not deleted", async ({ page }) => {
  const changes = await fill(page, "debian.qcow2");
  await refuse(page, "POST /volumes", "volume_exists");
  await click(page, "Create");
  await expect(page.getByRole("alert")).toContainText("volume_exists");
  expect(changes).toEqual([...CREATED, "DELETE /networks/nat0"]);
});

for (const [role, name] of [
  ["button", "Cancel"],
  ["link", "Hosts"],
] as const) {
  test(`the ${role} ${name} during the copy deletes the volume and the network`, async ({ page }) => {
    const filling = volume("shop-root", { state: "filling", progress: { bytes_done: 1, bytes_total: 4 } });
    const changes = await fill(page, "debian.qcow2", { "/volumes/shop-root": filling });
    await click(page, "Create");
    await expect(page.getByRole("meter")).toHaveAttribute("aria-valuenow", "25");
    await page.getByRole(role, { name }).click();
    await expect.poll(() => changes).toEqual([...CREATED, ...DELETED]);
  });
}

test("a failed clean-up is reported beside the first error", async ({ page }) => {
  const failed = volume("shop-root", { state: "failed", reason: { code: "pool_full", message: "no space" } });
  const changes = await fill(page, "debian.qcow2", { "/volumes/shop-root": failed });
  await refuse(page, "DELETE /volumes/shop-root", "volume_in_use");
  await click(page, "Create");
  await expect(page.getByRole("alert")).toContainText("The image could not be copied: no space");
  await expect(page.getByText("Could not delete volume shop-root")).toBeVisible();
  expect(changes).toEqual([...CREATED, ...DELETED]);
});

test("an unusable image is explained", async ({ page }) => {
  await fill(page, "broken.iso");
  await click(page, "Create");
  await expect(page.getByRole("alert")).toContainText("the file is truncated");
});

test("an image name in use is refused before the upload", async ({ page }) => {
  const changes = await fill(page, "");
  await page.getByLabel("Source").selectOption("file");
  await page.getByLabel("File").setInputFiles({ name: "setup.iso", mimeType: "", buffer: Buffer.alloc(9) });
  await click(page, "Create");
  await expect(page.getByRole("alert")).toContainText("Image setup.iso already exists");
  expect(changes).toEqual([]);
});

test("a cancel ends the upload", async ({ page }) => {
  const changes = await fill(page, "");
  await page.route("**/api/v1/images/*", () => undefined);
  await page.getByLabel("Source").selectOption("file");
  await page.getByLabel("File").setInputFiles({ name: "my disk.raw", mimeType: "", buffer: Buffer.alloc(9) });
  await click(page, "Create");
  await expect.poll(() => changes).toHaveLength(2);
  await click(page, "Cancel");
  await expect(page.getByRole("alert")).toContainText("cancelled");
  expect(changes).toEqual(["POST /networks", "POST /images/my-disk.raw", "DELETE /networks/nat0"]);
});

test("an operator of some VMs is offered only what that role allows", async ({ page }) => {
  await serve(page, { ...admin, roles: [{ role: "operator", vms: "team=web" }] });
  await refuse(page, "GET /vms/shop", "denied", 1);
  await onChange(page, "POST /vms", (body) => {
    expect(body).toMatchObject({ labels: ["team=web"], disks: [{ volume: "archive" }] });
    return vm("shop");
  });
  await page.goto("/add/vm");
  await expect(page.getByLabel("Boots from").getByRole("option")).toHaveText([/volume/, /kernel/]);
  await page.getByLabel("Name").fill("shop");
  await page.getByLabel("Volume").fill("archive");
  await click(page, "Create");
  await expect(page).toHaveURL("/vms/shop");
  await page.getByRole("link", { name: "Storage" }).click();
  await expect(page.getByRole("button", { name: "Resize archive" })).toBeEnabled();
  await expect(page.getByRole("button", { name: "Move archive" })).toBeDisabled();
  await expect(page.getByRole("link", { name: /Pools|Images|Networks/ })).toHaveCount(0);
});
