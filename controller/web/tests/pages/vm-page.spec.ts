// The tabs, the note, the disks' sizes and the port forwards of a VM's page.

import { expect, type Page, test } from "@playwright/test";

import { firewallStatus } from "./firewall-fixtures";
import { admin, placement, serve, viewer, vm, volume } from "./fixtures";
import { click, onChange, submit } from "./steps";

const tabs = (page: Page) => page.getByRole("navigation", { name: "Parts of the VM" });
const currentTab = (page: Page) => tabs(page).locator("[aria-current=page]");

test("tabs have addresses, keep the keyboard focus, and follow the history", async ({ page }) => {
  await serve(page, admin, { "/volumes/web-root": volume("web-root", { size_bytes: 3 * 2 ** 30 }) });
  await page.goto("/vms/web?tab=unknown");
  await expect(currentTab(page)).toHaveText("Summary");
  await currentTab(page).focus();
  await page.keyboard.press("Tab");
  await page.keyboard.press("Enter");
  await expect(page).toHaveURL("/vms/web?tab=disks");
  await expect(currentTab(page)).toBeFocused();
  await expect(page.getByRole("row", { name: /^web-root/ }).first()).toContainText(/3\.0+\sGiB/);
  await expect(page.getByRole("region", { name: "Settings" })).toHaveCount(0);
  await page.goBack();
  await expect(page.getByRole("region", { name: "Settings" })).toBeVisible();
});

test("a team sees the ports that are forwarded to its VM", async ({ page }) => {
  const forward = {
    network: "nat0",
    protocol: "tcp",
    port: 8443,
    vm_port: 443,
    address: "192.0.2.9",
    closed: false,
  } as const;
  const forwards = [forward, { ...forward, port: 2222, vm_port: 22, address: null }];
  const team = { ...admin, roles: [{ role: "operator", vms: "team=web" } as const] };
  await serve(page, team, { "/vms/web": vm("web", { forwards }) });
  await page.goto("/vms/web?tab=network");
  await expect(page.getByRole("region", { name: "Port forwards" }).locator("tbody tr")).toHaveText([
    "tcp/8443of 192.0.2.9443nat0",
    "tcp/2222no address22nat0",
  ]);
});

test("every tab shows the problems of the others", async ({ page }) => {
  const web = vm("web", { state: "stopped", wanted_running: false, broken_rules: ["apart db"] });
  Object.assign(web.spec.disks[0] ?? {}, { error: "pool fast is full" });
  const obstacle = { code: "firewall_unsupported", message: "nft is missing" };
  await serve(page, admin, {
    "/vms/web": web,
    "/vms/web/placement": { ...placement, hosts: placement.hosts.map((fit) => ({ ...fit, obstacle })) },
    "/firewall-status": { items: [{ ...firewallStatus, problem: "too many rules" }], next_page: null },
  });
  await page.goto("/vms/web");
  for (const name of ["Summary", "Disks and boot", "Network", "Snapshots", "Backups", "Placement"]) {
    await tabs(page).getByRole("link", { name }).click();
    await expect(currentTab(page)).toHaveText(name);
    for (const problem of ["apart db", "pool fast is full", "too many rules", "nft is missing"]) {
      await expect(page.getByRole("main"), name).toContainText(problem);
    }
  }
  await page.getByRole("link", { name: "Disk web-root: pool fast is full" }).click();
  await expect(currentTab(page)).toHaveText("Disks and boot");
});

test("a note keeps its lines, stays text, is bounded, and is removed", async ({ page }) => {
  const web = vm("web");
  const text = "<img src=/none onerror=alert(1)>\n  second line";
  await serve(page, admin, { "/vms/web": web });
  await onChange(page, "PATCH /vms/web", (body) => ({ ...web, spec: Object.assign(web.spec, body) }));
  await page.goto("/vms/web");
  const shown = page.getByRole("region", { name: "Note" }).locator(".inside");
  await click(page, "Edit the note");
  await page.getByRole("textbox", { name: "Note" }).fill("é".repeat(1025));
  await expect(page.getByRole("button", { name: "Save" })).toHaveAccessibleDescription(/2 bytes too long/);
  await page.getByRole("textbox", { name: "Note" }).fill(text);
  await submit(page, "Save");
  await expect.poll(() => shown.innerText()).toBe(text);

  await click(page, "Edit the note");
  await page.getByRole("textbox", { name: "Note" }).clear();
  await submit(page, "Save");
  await expect(shown).toHaveText("No note.");
  expect(web.spec.note).toBeNull();
});

test("a protected VM cannot be deleted", async ({ page }) => {
  const web = vm("web");
  await serve(page, undefined, { "/vms/web": web });
  await onChange(page, "PATCH /vms/web", (body) => ({ ...web, spec: Object.assign(web.spec, body) }));
  await page.goto("/vms/web");
  await page.getByRole("region", { name: "Settings" }).getByRole("button", { name: "Change" }).click();
  await page.getByLabel("Protect from deletion and restores").check();
  await submit(page, "Save");
  const deletion = page.getByRole("button", { name: "Delete", exact: true });
  await expect(deletion).toHaveAccessibleDescription(/is protected/);
});

test("a viewer cannot edit the note", async ({ page }) => {
  await serve(page, viewer);
  await page.goto("/vms/web");
  await expect(page.getByRole("button", { name: "Edit the note" })).toBeDisabled();
});
