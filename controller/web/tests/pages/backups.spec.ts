// Tests the pages for VM backups.

import { readFile } from "node:fs/promises";

import { expect, test } from "@playwright/test";

import type { Operation } from "../../src/api/types";
import { backupStatuses, backupStore, ofVm, vmBackup } from "./backup-fixtures";
import { admin, answer, hosts, operation, serve, vm, volume } from "./fixtures";
import { problem, problemList } from "./problem-fixtures";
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

  await page.goto("/vms/shop?tab=backups");
  await click(page, "Back up now");
  await submit(page, "Back up");
  await expect(page.getByRole("region", { name: "Operations" })).toContainText("back up shop");
  await click(page, "Restore shop@1a2b3c4d");
  await page.getByLabel("Restore as").selectOption("original");
  await expect(page.getByRole("dialog")).toContainText("are lost");
  await submit(page, "Restore the original");
  expect(sent).toEqual([{ store: "far" }, { store: "far", networks: {} }]);
});

test("a damaged backup needs attention, and is protected, salvaged and pruned", async ({ page }) => {
  const reason = { code: "backup_damaged", message: "pack 66228dda is missing" };
  const problems = [{ kind: "damaged", policy: null, reason }];
  const items = ofVm(backupStatuses, "shop").map((status) => ({ ...status, problems }));
  const backup = { ...vmBackup, damage: reason };
  await serve(page, admin, {
    "/backup-status": { items, next_page: null },
    "/backups": { backups: [backup], problems: [], notes: [], incomplete: false },
    "/problems": problemList(problem("backup_damaged", "vm/shop", "VM shop has damaged or missing backups")),
  });
  const sent: unknown[] = [];
  for (const verb of ["protect", "unprotect", "restore", "prune"]) {
    const route = verb === "prune" ? "prune-backups" : `backups/${backup.id}/${verb}`;
    await onChange(page, `POST /vms/${backup.uuid}/${route}`, (body) => {
      sent.push([verb, body]);
      backup.protected = verb === "protect";
      return operation("o1", { title: verb });
    });
  }

  await page.goto("/backups");
  await expect(page.getByRole("row", { name: /^shop / })).toContainText("damaged");
  await page.goto("/");
  await page.getByRole("link", { name: "VM shop has damaged or missing backups" }).click();
  await expect(page.getByRole("row", { name: /^shop@/ })).toContainText(reason.message);

  await click(page, "Protect shop@1a2b3c4d");
  const remove = page.getByRole("button", { name: "Delete shop@1a2b3c4d" });
  await expect(remove).toHaveAccessibleDescription("The backup is protected");
  await click(page, "Unprotect shop@1a2b3c4d");
  await submit(page, "Unprotect");

  await click(page, "Restore shop@1a2b3c4d");
  await page.getByLabel("Restore as").selectOption("original");
  await page.getByLabel("What to restore").selectOption("shop-data");
  await page.getByLabel("Write zeros").check();
  await submit(page, "Restore the original");

  await click(page, "Prune the backups in far");
  await expect(page.getByLabel("Also delete damaged")).not.toBeChecked();
  await page.getByLabel("Also delete damaged").check();
  await submit(page, "Prune");
  expect(sent).toEqual([
    ["protect", { store: "far" }],
    ["unprotect", { store: "far" }],
    ["restore", { store: "far", volumes: ["shop-data"], allow_damage: true }],
    ["prune", { store: "far", damaged: true }],
  ]);
});

test("an existing store is added read-only, and a store is checked from every host", async ({ page }) => {
  let sent: unknown;
  await serve(page);
  await onChange(page, "POST /backup-stores/old", (body) => {
    sent = body;
    return { ...backupStore, warnings: [{ code: "backup_unsupported", message: "restic is missing" }] };
  });
  await page.route("**/api/v1/backup-stores/far/check*", (route) => {
    const host = new URL(route.request().url()).searchParams.get("host") ?? "leader";
    if (host === "host1") return answer(route, { error: { code: "host_not_found", message: "gone" } }, 404);
    const [result, message] = host === "host2" ? ["failed", "no route"] : ["ok", "opened"];
    return answer(route, { host, checks: [{ check: "open", result, message, remedy: null }] });
  });

  await page.goto("/backups/stores");
  await expect(page.getByRole("row", { name: /^far / })).toContainText(/3(\.0+)?\sGiB/);
  await click(page, "Add a store");
  await page.getByLabel("Name", { exact: true }).fill("old");
  await page.getByLabel("Address").fill("/mnt/old");
  await page.getByLabel("Recovery key").selectOption("file");
  const buffer = Buffer.from(`\uFEFF${"5".repeat(64)}\r\n`, "utf16le");
  await page.getByLabel("Key file").setInputFiles({ name: "old.key", mimeType: "text/plain", buffer });
  await page.getByText("Protection and limits").click();
  await page.getByLabel("Read-only").check();
  await submit(page, "Add the store");
  expect(sent).toMatchObject({ must_exist: true, read_only: true });
  expect(sent).not.toHaveProperty("expire_deleted_days");
  await expect(page.getByText("restic is missing")).toBeVisible();

  await click(page, "Check far");
  const dialog = page.getByRole("dialog");
  await expect(dialog).toContainText(`${hosts.length - 1} of ${hosts.length + 1} machines passed`);
  await expect(dialog).toContainText("host1, request: gone");
  await expect(dialog).toContainText("host2, open: no route");
});

test("a disk is excluded from backups, and included again", async ({ page }) => {
  const disk = volume(vm("shop").spec.disks[0]?.volume ?? "");
  await serve(page, admin, { [`/volumes/${disk.name}`]: disk });
  await onChange(page, `POST /volumes/${disk.name}/backup`, (body) => {
    disk.backup_excluded = (body as { excluded: boolean }).excluded;
    return disk;
  });
  await page.goto("/vms/shop?tab=disks");
  await click(page, `Exclude ${disk.name} from backups`);
  await submit(page, "Exclude");
  await click(page, `Include in backups: ${disk.name}`);
  await expect(page.getByRole("button", { name: `Exclude ${disk.name} from backups` })).toBeVisible();
});
