// The fields for labels, firewall peers, weekdays, retention and the networks of a restore.

import AxeBuilder from "@axe-core/playwright";
import { expect, type Locator, type Page, test } from "@playwright/test";

import { vmBackup } from "./backup-fixtures";
import { admin, answer, operation, serve, vm } from "./fixtures";
import { click, onChange, submit } from "./steps";

test.use({ viewport: { width: 360, height: 740 } });

async function bodiesOf(page: Page, request: string): Promise<unknown[]> {
  const bodies: unknown[] = [];
  await onChange(page, request, (body) => bodies.push(body) && operation("o1"));
  return bodies;
}

const suggestions = (field: Locator) =>
  field.evaluate((input: HTMLInputElement) => Array.from(input.list?.options ?? [], ({ value }) => value));

async function expectUsable(page: Page): Promise<void> {
  expect((await new AxeBuilder({ page }).include("dialog").analyze()).violations).toEqual([]);
  expect(await page.getByRole("dialog").evaluate((box) => box.scrollWidth - box.clientWidth)).toBe(0);
}

test("labels are suggested, replaced and removed, and the last one needs no Enter", async ({ page }) => {
  await serve(page, admin, { "/vms/web": vm("web") });
  await page.route("**/api/v1/vms?*", (route) => {
    const isSearch = new URL(route.request().url()).searchParams.has("search");
    const other = vm("other");
    other.spec.labels = isSearch ? ["zone=far"] : ["env=prod", "team=web"];
    return answer(route, { items: [other], next_page: isSearch ? null : "other" });
  });
  const bodies = await bodiesOf(page, "PATCH /vms/web");
  await page.goto("/vms/web");
  await click(page, "Change");
  const field = page.getByLabel("Labels");
  await expect.poll(() => suggestions(field)).toEqual(["env=prod"]);
  await field.pressSequentially("tier=2\nenv=test,zo");
  await expect.poll(() => suggestions(field)).toContain("zone=far");
  await click(page, "Remove team=web");
  await expect(page.getByRole("dialog").getByRole("listitem")).toHaveText(["tier=2", "env=test"]);
  await field.fill("zone=far");
  await submit(page, "Save");
  expect(bodies).toEqual([{ labels: { team: null, tier: "2", env: "test", zone: "far" } }]);
});

test("a rule's peers are alternatives, and anybody must be chosen", async ({ page }) => {
  await serve(page);
  const bodies = await bodiesOf(page, "POST /firewall-policies");
  await page.goto("/firewall");
  await click(page, "New policy");
  const dialog = page.getByRole("dialog");
  await dialog.getByLabel("Name").fill("front");
  await dialog.getByLabel("Selector").fill("env=prod, tier=db");
  await click(page, "Add a rule");
  await dialog.getByLabel("Service").fill("tcp/22");
  await click(page, "Create");
  await expect(dialog.getByLabel("With the label")).toBeFocused();
  await page.keyboard.type("tier=web, role=monitor");
  await expect(dialog.getByLabel("With all these labels")).toBeFocused();
  await click(page, "Add a peer");
  await dialog.getByLabel("Or from").selectOption("addresses");
  await dialog.getByLabel("Addresses", { exact: true }).fill("10.0.0.0/8, fd00::/8");
  await click(page, "Add a peer");
  await dialog.getByLabel("Or from").last().selectOption("connect");
  await click(page, "Add a rule");
  await dialog.getByLabel("Service").last().fill("icmp");
  await dialog.getByLabel("From", { exact: true }).last().selectOption("anybody");
  await expectUsable(page);
  await submit(page, "Create");
  const inbound = [
    { service: "tcp/22", peers: ["tier=web,role=monitor", "10.0.0.0/8", "fd00::/8", "connect"] },
    { service: "icmp", peers: [] },
  ];
  expect(bodies).toEqual([{ name: "front", vms: "env=prod,tier=db", inbound, outbound: null }]);
});

test("a backup policy needs a day and something to keep", async ({ page }) => {
  await serve(page);
  const bodies = await bodiesOf(page, "POST /backup-policies/weekend");
  await page.goto("/backups/policies");
  await click(page, "New policy");
  await page.getByLabel("Name").fill("weekend");
  const save = page.getByRole("button", { name: "Save" });
  for (const day of await page.getByRole("group", { name: "Days" }).getByRole("checkbox").all())
    await day.uncheck();
  await expect(save).toHaveAccessibleDescription("Choose at least one day");
  for (const name of ["Sun", "Sat"]) await page.getByRole("checkbox", { name }).check();
  for (const period of ["Daily", "Monthly"]) await page.getByLabel(period).clear();
  await expect(save).toHaveAccessibleDescription("Keep at least one backup");
  await page.getByLabel("Weekly").fill("4");
  await expectUsable(page);
  await submit(page, "Save");
  expect(bodies).toEqual([
    expect.objectContaining({
      labels: [],
      days: ["sat", "sun"],
      keep: { last: 0, hourly: 0, daily: 0, weekly: 4, monthly: 0, yearly: 0 },
    }),
  ]);
});

test("a restore moves NICs to a chosen network, and leaves others out", async ({ page }) => {
  const items = [vm("shop", { uuid: vmBackup.uuid })];
  await serve(page, admin, {
    "/vms": { items, next_page: null },
    "/networks": { items: [{ name: "test" }], next_page: null },
  });
  const bodies = await bodiesOf(page, `POST /vms/${vmBackup.uuid}/backups/${vmBackup.id}/restore`);
  await page.goto("/vms/shop?tab=backups");
  await Promise.all([
    page.waitForResponse("**/vms?search=shop*"),
    click(page, `Restore shop@${vmBackup.id}`),
  ]);
  await page.getByLabel("Name of the new VM").fill("copy");
  await click(page, "Add a network change");
  await expect(page.getByLabel("Network in the backup")).toHaveValue("lan");
  await page.getByLabel("Its NICs are").selectOption("test");
  await click(page, "Add a network change");
  await page.getByLabel("Network in the backup").last().fill("gone");
  await expectUsable(page);
  await submit(page, "Create the VM");
  expect(bodies).toMatchObject([{ networks: { lan: "test", gone: "" } }]);
});
