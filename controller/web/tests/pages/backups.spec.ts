// Tests the pages for VM backups.

import { readFile } from "node:fs/promises";

import { expect, test } from "@playwright/test";

import type { Operation } from "../../src/api/types";
import { backupStore, vmBackup } from "./backup-fixtures";
import { admin, operation, serve } from "./fixtures";
import { click, onChange, submit } from "./steps";

test("a store is added with the downloaded key, and a VM is backed up and restored", async ({ page }) => {
  const operations: Operation[] = [];
  const sent: unknown[] = [];
  await serve(page, admin, {}, operations);
  await onChange(page, "POST /backup-stores/near", (body) => {
    sent.push(body);
    return backupStore;
  });
  const starting = (id: string, title: string) => (body: unknown) => {
    sent.push(body);
    const started = operation(id, { title, subjects: ["vm/shop"] });
    operations.push(started);
    return started;
  };
  await onChange(page, "POST /vms/shop/backups", starting("o1", "back up shop"));
  await onChange(page, `POST /vms/${vmBackup.uuid}/backups/1a2b3c4d/restore`, starting("o2", "restore shop"));

  await page.goto("/backups");
  await expect(page.getByRole("row", { name: /^db / })).toContainText("no backup");
  await page.getByRole("link", { name: "Stores" }).click();
  await click(page, "Add a store");
  await page.getByLabel("Name", { exact: true }).fill("near");
  await page.getByLabel("Address").fill("/mnt/near");
  const add = page.getByRole("button", { name: "Add the store" });
  await expect(add).toHaveAccessibleDescription("Download the recovery key first");
  await page.keyboard.press("Enter");
  const [download] = await Promise.all([page.waitForEvent("download"), click(page, "Download the key")]);
  const key = await readFile(await download.path(), "utf8");
  expect(key).toMatch(/^[\da-f]{64}\n$/);
  expect(sent).toEqual([]);
  await submit(page, "Add the store");
  expect(sent.pop()).toMatchObject({ url: "/mnt/near", recovery_key: key.trim() });

  await page.goto("/vms/shop");
  await click(page, "Back up now");
  await submit(page, "Back up");
  await expect(page.getByRole("region", { name: "Operations" })).toContainText("back up shop");
  await click(page, "Restore shop@1a2b3c4d");
  await page.getByLabel("Restore as").selectOption("original");
  await expect(page.getByRole("dialog")).toContainText("are lost");
  await submit(page, "Restore the original");
  expect(sent).toEqual([{ store: "far" }, { store: "far", networks: {} }]);
});
