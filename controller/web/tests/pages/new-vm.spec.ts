// The form for a new VM, mainly its failure cases. tests/cluster/first-vm.spec.ts has a real run.

import { expect, type Page, test } from "@playwright/test";

import type { Operation } from "../../src/api/types";
import { admin, answer, type Answers, image, images, lan, operation, serve, vm, volume } from "./fixtures";
import { click, onChange, recordChanges, refuse } from "./steps";

const BEGIN = "POST /operations";
const END = "POST /operations/o1/end";
const CANCEL = "POST /operations/o1/cancel";
const CREATED = ["POST /networks", "POST /volumes"];
const FILLING = volume("shop-root", { state: "filling", progress: { bytes_done: 1, bytes_total: 4 } });
const FAILED = volume("shop-root", { state: "failed", reason: { code: "pool_full", message: "no space" } });

/** The mock cluster's record of the form's operation. */
let creation: Operation;

/** Serves a cluster in which the form's operation is o1. */
async function serveForm(page: Page, answers: Answers = {}, session = admin): Promise<void> {
  creation = operation("o1", { kind: "vm-creation", subjects: ["vm/shop"], steps: [] });
  await serve(page, session, answers, [creation]);
  const end = (changes: Partial<Operation>) =>
    creation.state === "running" ? Object.assign(creation, changes) : creation;
  await onChange(page, BEGIN, (body) => {
    expect(body).toEqual({ kind: "vm-creation", vm: "shop" });
    return creation;
  });
  await onChange(page, END, (body) =>
    end({ state: "failed", reason: (body as { failure: Operation["reason"] }).failure }),
  );
  await onChange(page, CANCEL, () => end({ state: "cancelled" }));
}

/** Fills the form for a VM with a new network. Returns a list that records the page's later change requests. */
async function fill(page: Page, name: string, answers: Answers = {}, isDiskNew = true): Promise<string[]> {
  await serveForm(page, answers);
  await refuse(page, "GET /vms/shop", "vm_not_found");
  if (isDiskNew) await refuse(page, "GET /volumes/shop-root", "volume_not_found", 1);
  await page.goto("/add/vm");
  await page.getByLabel("Name").fill("shop");
  await page.getByLabel("Network").selectOption({ label: "create nat0 (NAT, isolated)" });
  await page.getByLabel("Image", { exact: true }).fill(name);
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
    await serveForm(page, { "/networks": { items, next_page: null } });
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
    { name: "nat0", nat: true, isolate: true },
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

test("the network, the volume and the VM belong to the operation, and the image does not", async ({
  page,
}) => {
  const library = [...images];
  await fill(page, "", { "/images": { items: library, next_page: null } });
  const headers: [string, string | undefined][] = [];
  for (const path of ["/networks", "/images/a.raw/from-url", "/volumes", "/vms"]) {
    await page.route(`**/api/v1${path}`, (route) => {
      if (route.request().method() !== "POST") return route.fallback();
      headers.push([path, route.request().headers()["drover-operation"]]);
      if (path.startsWith("/images")) library.push(image("a.raw"));
      return answer(route, { hosts: [], down: [] });
    });
  }
  await page.getByLabel("Source").selectOption("url");
  await page.getByLabel("URL").fill("https://mirror.example/a.raw");
  await click(page, "Create");
  await expect(page).toHaveURL("/vms/shop");
  expect(headers).toEqual([
    ["/networks", "o1"],
    ["/images/a.raw/from-url", undefined],
    ["/volumes", "o1"],
    ["/vms", "o1"],
  ]);
});

test("a failed step ends the operation with its reason", async ({ page }) => {
  const changes = await fill(page, "debian.qcow2", { "/volumes/shop-root": FAILED });
  await click(page, "Create");
  const message = "The image could not be copied: no space";
  await expect(page.getByRole("alert")).toContainText(message);
  expect(changes).toEqual([BEGIN, ...CREATED, END]);
  expect(creation.reason).toEqual({ code: "pool_full", message });
});

for (const [role, name] of [
  ["button", "Cancel"],
  ["link", "Hosts"],
] as const) {
  test(`the ${role} ${name} during the copy cancels the operation`, async ({ page }) => {
    const changes = await fill(page, "debian.qcow2", { "/volumes/shop-root": FILLING });
    await click(page, "Create");
    await expect(page.getByRole("meter")).toHaveAttribute("aria-valuenow", "25");
    await page.getByRole(role, { name }).click();
    await expect.poll(() => changes).toEqual([BEGIN, ...CREATED, CANCEL]);
  });
}

test("the operation is renewed during the copy", async ({ page }) => {
  await page.clock.install();
  await fill(page, "debian.qcow2", { "/volumes/shop-root": FILLING });
  let renewals = 0;
  await onChange(page, "POST /operations/o1/renew", () => (renewals += 1));
  await click(page, "Create");
  await expect(page.getByRole("meter")).toBeVisible();
  await page.clock.fastForward(20_000);
  await expect.poll(() => renewals).toBeGreaterThan(0);
});

test("another user's cancel is shown as the reason", async ({ page }) => {
  await fill(page, "debian.qcow2", { "/volumes/shop-root": FILLING });
  await click(page, "Create");
  await expect(page.getByRole("meter")).toBeVisible();
  creation.state = "cancelled";
  creation.reason = { code: "cancelled", message: "cancelled by bob" };
  await refuse(page, "GET /volumes/shop-root", "volume_not_found");
  await expect(page.getByRole("alert")).toContainText("shop was not created: cancelled by bob");
});

test("a VM counts as created if only the response was lost", async ({ page }) => {
  await fill(page, "debian.qcow2");
  creation.state = "succeeded";
  await refuse(page, "POST /vms", "internal");
  await click(page, "Create");
  await expect(page).toHaveURL("/vms/shop");
});

test("an operation that cannot be ended is reported beside the first error", async ({ page }) => {
  await fill(page, "debian.qcow2", { "/volumes/shop-root": FAILED });
  await refuse(page, END, "internal");
  await click(page, "Create");
  await expect(page.getByRole("alert")).toContainText("no space");
  await expect(page.getByText("see o1 under Operations")).toBeVisible();
});

test("without operations, a VM is created", async ({ page }) => {
  const changes = await fill(page, "debian.qcow2");
  await refuse(page, BEGIN, "protocol_version");
  await click(page, "Create");
  await expect(page).toHaveURL("/vms/shop");
  expect(changes).toEqual([BEGIN, ...CREATED, "POST /vms"]);
});

test("without operations, a failure lists the leftover objects", async ({ page }) => {
  const changes = await fill(page, "debian.qcow2", { "/volumes/shop-root": FAILED });
  await refuse(page, BEGIN, "protocol_version");
  await click(page, "Create");
  await expect(page.getByRole("alert")).toContainText("no space");
  await expect(page.getByText("Left behind: network nat0, volume shop-root.")).toBeVisible();
  expect(changes).toEqual([BEGIN, ...CREATED]);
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
  await expect.poll(() => changes).toHaveLength(3);
  await click(page, "Cancel");
  await expect(page.getByRole("alert")).toContainText("cancelled");
  expect(changes).toEqual([BEGIN, "POST /networks", "POST /images/my-disk.raw", CANCEL]);
});

test("a label-scoped operator is offered only permitted options", async ({ page }) => {
  await serveForm(page, {}, { ...admin, roles: [{ role: "operator", vms: "team=web" }] });
  await refuse(page, "GET /vms/shop", "denied", 1);
  await refuse(page, "GET /volumes/shop-root", "volume_not_found", 1);
  await onChange(page, "POST /volumes", (body) => {
    expect(body).toMatchObject({ name: "shop-root", team: "team=web" });
    return {};
  });
  await onChange(page, "POST /vms", (body) => {
    expect(body).toMatchObject({ labels: ["team=web"], disks: [{ volume: "shop-root" }] });
    return vm("shop");
  });
  await page.goto("/add/vm");
  await page.getByLabel("Name").fill("shop");
  await page.getByLabel("Image", { exact: true }).selectOption("setup.iso");
  await expect(page.getByLabel("Source")).toHaveCount(0);
  await click(page, "Create");
  await expect(page).toHaveURL("/vms/shop");
  await page.getByRole("link", { name: "Storage" }).click();
  await expect(page.getByRole("button", { name: "New volume" })).toBeEnabled();
  await expect(page.getByRole("button", { name: "Resize archive" })).toBeEnabled();
  await expect(page.getByRole("button", { name: "Move archive" })).toBeDisabled();
  await expect(page.getByRole("link", { name: /Pools/ })).toHaveCount(0);
});

test("a team without images is told who can publish one, and gets a pool if it needs one", async ({
  page,
}) => {
  const answers = {
    "/images": { items: [], next_page: null },
    "/choices": { networks: [], pools: ["fast"], needs_pool: true },
  };
  await serveForm(page, answers, { ...admin, roles: [{ role: "operator", vms: "team=web" }] });
  await page.goto("/add/vm");
  await expect(
    page.getByText(/No disk image or ISO is published to your team.*ask an administrator/),
  ).toBeVisible();
  await expect(page.getByText("No network is published to your team")).toBeVisible();
  await expect(page.getByLabel("Pool")).toHaveValue("fast");
});

test("a team's VM from a template is cloned, set up and started", async ({ page }) => {
  await serveForm(page, {}, { ...admin, roles: [{ role: "operator", vms: "team=web" }] });
  await refuse(page, "GET /vms/shop", "vm_not_found", 1);
  const bodies: unknown[] = [];
  const shop = vm("shop");
  await onChange(page, "POST /vms/debian/clone", (body) => {
    bodies.push(body);
    return Object.assign(creation, { state: "succeeded" });
  });
  for (const route of ["PATCH /vms/shop", "POST /vms/shop/nics", "POST /vms/shop/start"]) {
    await onChange(page, route, (body) => {
      bodies.push(body);
      return { ...shop, spec: { ...shop.spec, nics: [] } };
    });
  }
  await page.goto("/add/vm");
  await page.getByLabel("Name").fill("shop");
  await page.getByLabel("Boots from").selectOption("template");
  await page.getByLabel("Template", { exact: true }).selectOption("debian");
  await expect(page.getByLabel("Memory, MiB")).toHaveValue("512");
  await click(page, "Create");
  await expect(page).toHaveURL("/vms/shop");
  expect(bodies).toHaveLength(4);
  expect(bodies.slice(0, 3)).toMatchObject([
    { name: "shop", team: "team=web" },
    { vcpus: 1, memory_mib: 512 },
    { network: "lan" },
  ]);
});
