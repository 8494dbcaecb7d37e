// The VM list: URL filters and bulk actions.

import { expect, type Page, test } from "@playwright/test";

import { admin, answer, serve, vm } from "./fixtures";
import { click, recordChanges } from "./steps";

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

/** Shows a list of the VMs a, b and c, and selects them. The test changes `items`. */
async function selectThree(page: Page) {
  const items = ["a", "b", "c"].map((name) => vm(name));
  await serve(page, admin, { "/vms": { items, next_page: null } });
  await page.route(/\/api\/v1\/vms\/[abc]$/, (route) => {
    const json = items.find(({ name }) => route.request().url().endsWith(name));
    return route.fulfill({ json, headers: { ETag: `"${json?.name ?? ""}"` } });
  });
  await page.goto("/vms");
  for (const { name } of items) await page.getByLabel(`Select ${name}`, { exact: true }).check();
  await expect(page.getByText("3 VMs selected")).toBeVisible();
  return items;
}

test("a VM that leaves the list or is replaced leaves the selection for good", async ({ page }) => {
  const changes = recordChanges(page);
  const items = await selectThree(page);
  items.splice(0, 2, vm("b", { uuid: "another" }));
  await expect(page.getByText("1 VM selected")).toBeVisible();
  items.unshift(vm("a"));
  await expect(page.getByLabel("Select a", { exact: true })).not.toBeChecked();
  await click(page, "Delete");
  await click(page, "Delete c");
  await expect(page.getByRole("dialog")).toContainText("1 accepted");
  expect(changes).toEqual(["DELETE /vms/c"]);

  // The results stay when the deleted VM has left the list.
  items.pop();
  await expect(page.getByText("1 VM selected")).toHaveCount(0);
  await expect(page.getByRole("dialog")).toContainText("c is being deleted");
});

test("a bulk deletion spares VMs that left or were replaced before the list showed it", async ({ page }) => {
  const changes = recordChanges(page);
  const items = await selectThree(page);
  const shown = { items: [...items], next_page: null };
  await page.route("**/api/v1/vms?limit=200", (route) => answer(route, shown));
  items.shift();
  await click(page, "Delete");
  await expect(page.getByRole("dialog")).toContainText("b, c");
  items[0] = vm("b", { uuid: "another" });
  const deletion = page.waitForRequest(
    (request) => request.method() === "DELETE" && !request.url().includes("/dry-run/"),
  );
  await click(page, "Delete 2 VMs");
  await expect(page.getByRole("dialog")).toContainText("1 accepted, 1 refused");
  await expect(page.getByRole("dialog")).toContainText("b is now another VM");
  expect(changes).toEqual(["DELETE /vms/c"]);
  expect((await deletion).headers()["if-match"]).toBe('"c"');
});
