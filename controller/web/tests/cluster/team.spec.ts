// A new team's user creates running VMs from lists only. The cluster has the disk image `cloud.raw`, the
// network `nat0` and the stopped VM `golden`. Each test builds on the previous one.

import { expect, type Page, test } from "@playwright/test";

import type { Vm } from "../../src/api/types";
import { call, logIn, password } from "./session";
import { failOnPageErrors } from "./steps";

const TEAM = "team=shop";
/** The hosts may be emulated. */
const PATIENCE_MS = 240_000;

test.describe.configure({ mode: "serial", timeout: PATIENCE_MS + 120_000 });

failOnPageErrors();

async function openForm(page: Page, name: string): Promise<void> {
  await logIn(page, "/", "tina");
  await page.getByRole("link", { name: "New VM" }).first().click();
  await page.getByLabel("Name").fill(name);
}

/** Submits the form, and checks the VM once its page says that it runs. */
async function create(page: Page, name: string): Promise<void> {
  await expect(page.getByLabel("Team", { exact: true })).toHaveValue(TEAM);
  await expect(page.getByLabel("Network")).toHaveValue("nat0");
  await page.getByRole("button", { name: "Create" }).click();
  await expect(page).toHaveURL(`/vms/${name}`, { timeout: PATIENCE_MS });
  await expect
    .poll(() => call<Vm>(page, `GET /vms/${name}`), { timeout: PATIENCE_MS })
    .toMatchObject({ state: "running", spec: { labels: [TEAM], nics: [{ network: "nat0" }] } });
}

test("a new team is told that nothing is published to it", async ({ page, browser }) => {
  const admin = await browser.newPage();
  await logIn(admin, "/");
  await call(admin, "POST /users", { name: "tina", password, roles: [{ role: "operator", vms: TEAM }] });
  await admin.close();

  await openForm(page, "first");
  await expect(page.getByText("No disk image or ISO is published to your team")).toBeVisible();
  await expect(page.getByText("No network is published to your team")).toBeVisible();
});

test("an administrator publishes a template, an image and a network", async ({ page }) => {
  await logIn(page, "/access");
  const dialog = page.getByRole("dialog");
  for (const [kind, field, name] of [
    ["template", "VM", "golden"],
    ["image", "Image", "cloud.raw"],
    ["network", "Network", "nat0"],
  ] as const) {
    await page.getByRole("button", { name: "Publish", exact: true }).click();
    await dialog.getByLabel("Kind").selectOption(kind);
    const object = dialog.getByLabel(field, { exact: true });
    await (kind === "template" ? object.fill(name) : object.selectOption(name));
    await dialog.getByLabel("Team", { exact: true }).fill("team=sohp");
    await expect(dialog).toContainText("no user has a role for team=sohp");
    await dialog.getByLabel("Team", { exact: true }).fill(TEAM);
    await dialog.getByRole("button", { name: "Publish" }).click();
    await expect(page.getByRole("row", { name: `${kind} ${name}` })).toContainText(TEAM);
  }
  await expect(page.getByText("team=sohp")).toHaveCount(0);
});

test("the team's user gets a running VM from the image", async ({ page }) => {
  await openForm(page, "first");
  await page.getByLabel("vCPUs").fill("1");
  await page.getByLabel("Memory, MiB").fill("32");
  await page.getByLabel("Disk size, GiB").fill("16M");
  await page.getByLabel("Image", { exact: true }).selectOption({ index: 1 });
  await create(page, "first");
});

test("the team's user gets a running VM from the template, which stays hidden", async ({ page }) => {
  await openForm(page, "second");
  await page.getByLabel("Boots from").selectOption("template");
  await page.getByLabel("Template", { exact: true }).selectOption({ index: 1 });
  await create(page, "second");
  await call(page, "DELETE /vms/golden", undefined, 404);
});
