// Tests the trash.

import { expect, test } from "@playwright/test";

import { serve, trashEntries } from "./fixtures";
import { click, onChange, submit } from "./steps";

test("entries of the trash are restored under a new name, deleted and emptied", async ({ page }) => {
  const items = [...trashEntries];
  const leave = () => ({ entries: [items.shift()], entry_count: 1, notes: [] });
  await serve(page, undefined, { "/trash": { items, next_page: null } });
  await onChange(page, "POST /trash/db*7/restore", (body) => {
    expect(body).toEqual({ new_name: "db-old" });
    return { ...leave(), notes: [{ code: "setting_omitted", message: "left out: the pin to host9" }] };
  });
  await onChange(page, "DELETE /trash/db-root*8", leave);
  await onChange(page, "POST /empty-trash", leave);
  await page.goto("/storage/trash");

  await click(page, "Restore db@7");
  await page.getByRole("dialog").getByLabel("Name").fill("db-old");
  await submit(page, "Restore");
  await expect(page.getByText("db-old is restored; left out: the pin to host9")).toBeVisible();
  await click(page, "Delete db-root@8");
  await submit(page, "Delete db-root@8");
  await expect(page.getByRole("row", { name: /^db/ })).toHaveCount(0);
  await click(page, "Empty the trash");
  await submit(page, "Empty the trash");
  await expect(page.getByText("The trash is empty.")).toBeVisible();
});

test("an entry that arrives after the question is not emptied with the others", async ({ page }) => {
  const items = trashEntries.slice(0, 1);
  await serve(page, undefined, { "/trash": { items, next_page: null } });
  await onChange(page, "POST /empty-trash", () => ({ entries: items.splice(0), entry_count: 2, notes: [] }));
  await page.goto("/storage/trash");
  await click(page, "Empty the trash");
  items.push(...trashEntries.slice(1, 2));
  await page.getByRole("dialog").getByRole("button", { name: "Empty the trash" }).click();
  await expect(page.getByText("db-root@8 has been added to the trash")).toBeVisible();
  expect(items).toHaveLength(2);
});
