// The VM list: URL filters and bulk actions.

import { expect, test } from "@playwright/test";

import { answer, serve, vm } from "./fixtures";

test("filters are stored in the URL and survive a reload", async ({ page }) => {
  await serve(page);
  await page.goto("/vms");
  await page.getByLabel("State").selectOption("failed");
  await page.getByLabel("Name, label or address").fill("build");
  await expect(page).toHaveURL("/vms?state=failed&search=build");
  await page.reload();
  await expect(page.getByText("1 VM matches")).toBeVisible();
  await expect(page.getByLabel("Name, label or address")).toHaveValue("build");
});

test("a bulk action reports the result for each VM", async ({ page }) => {
  await serve(page);
  await page.route("**/api/v1/vms/*/stop", (route) => {
    const name = new URL(route.request().url()).pathname.split("/").at(-2) ?? "";
    const refusal = { error: { code: "vm_state", message: `${name} is being restored`, request_id: "r" } };
    return name === "web-00001" ? answer(route, refusal, 409) : answer(route, vm(name));
  });
  await page.goto("/vms?search=web-0000");
  await page.getByLabel("Select web-00000").check();
  await page.getByLabel("Select web-00001").check();
  await page.getByRole("region", { name: "Selected VMs" }).getByRole("button", { name: "Stop" }).click();
  const dialog = page.getByRole("dialog");
  await expect(dialog).toContainText("unwritten data is lost");
  await dialog.getByRole("button", { name: "Stop 2 VMs" }).click();
  await expect(dialog).toContainText("1 accepted, 1 refused");
  await expect(dialog).toContainText("web-00001 is being restored");
  await expect(dialog).toContainText("web-00000 is stopping");
});
