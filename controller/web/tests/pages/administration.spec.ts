// Tests the pages for images, BMCs, balancing and backups.

import { expect, test } from "@playwright/test";

import { admin, finished, host, serve, vm } from "./fixtures";
import { click, onChange, recordChanges, refuse, submit } from "./steps";

test("an import and a deletion name the hosts on which they failed", async ({ page }) => {
  const hosts = [{ host: "host2", unchanged: false, reason: { code: "internal", message: "I/O error" } }];
  const url = "https://mirror.example/a.iso?key=1";
  await serve(page, admin, { "/images/setup.iso": { hosts } });
  await onChange(page, "POST /images/a.iso/from-url", (body) => {
    expect(body).toEqual({ url, sha256: null, replace: false });
    return { hosts, down: ["host4"] };
  });
  await page.goto("/storage/images");
  await click(page, "Add an image");
  await page.getByLabel("Source").selectOption("url");
  await page.getByLabel("URL").fill(url);
  await submit(page, "Add");
  await expect(page.getByText("a.iso is missing on 2 hosts (host2: I/O error; host4 is down)")).toBeVisible();
  await click(page, "Delete setup.iso");
  await page.getByRole("dialog").getByRole("button", { name: "Delete" }).click();
  await expect(page.getByRole("alert")).toContainText("host2 still has setup.iso");
});

test("a BMC is set and removed", async ({ page }) => {
  const machine = host("host1");
  const url = "https://bmc.example";
  await serve(page, admin, { "/hosts/host1": machine });
  await onChange(page, "POST /hosts/host1/bmc", (body) => {
    const login = { user: "root", password: "secret", certificate: "PEM" };
    expect(body).toEqual({ url, ...login, accept_identity: false });
    const bmc_identity = { result: "unverified", message: "nothing could be compared" };
    return Object.assign(machine, { bmc: url, bmc_identity });
  });
  await onChange(page, "DELETE /hosts/host1/bmc", () => Object.assign(machine, { bmc: null }));
  await page.goto("/hosts/host1");
  await click(page, "Set the BMC");
  for (const [label, text] of Object.entries({
    URL: url,
    User: "root",
    Password: "secret",
    Certificate: "PEM",
  })) {
    await page.getByLabel(label).fill(text);
  }
  await submit(page, "Check and save");
  await expect(page.getByRole("region", { name: "BMC" })).toContainText("nothing could be compared");
  await click(page, "Remove the BMC");
  await submit(page, "Remove the BMC");
  await expect(page.getByRole("region", { name: "BMC" })).toContainText("None.");
});

test("balancing stops at the first aborted migration", async ({ page }) => {
  const ids = ["m41", "m43"];
  await serve(page, admin, { "/migrations/m43": { ...finished, phase: "aborted" } });
  await onChange(page, "POST /migrations", () => ({ id: ids.shift() }));
  const changes = recordChanges(page);
  await page.goto("/cluster");
  await click(page, "Migrate 3 VMs");
  await expect(page.getByText("Balancing stopped at web-00003")).toBeVisible();
  expect(changes).toHaveLength(2);
});

test("balancing does not move a VM that has moved since the plan", async ({ page }) => {
  await serve(page, admin, { "/vms/web-00001": vm("web-00001", { placement: { host: "host3", epoch: 2 } }) });
  const changes = recordChanges(page);
  await page.goto("/cluster");
  await click(page, "Migrate 3 VMs");
  await expect(page.getByText("web-00001, which has left host2")).toBeVisible();
  expect(changes).toEqual([]);
});

test("an upload shows its progress, and Escape does not cancel it", async ({ page }) => {
  await serve(page);
  // The browser reports no progress of a request that the test intercepts, so simulate the upload.
  await page.addInitScript(() => {
    XMLHttpRequest.prototype.send = function (this: XMLHttpRequest) {
      this.upload.dispatchEvent(new ProgressEvent("progress", { loaded: 1 }));
    };
  });
  await page.goto("/storage/images");
  await click(page, "Add an image");
  await page
    .getByLabel("File", { exact: true })
    .setInputFiles({ name: "a.iso", mimeType: "application/octet-stream", buffer: Buffer.alloc(4) });
  await click(page, "Add");
  const meter = page.getByRole("meter", { name: "Uploading a.iso" });
  await expect(meter).toHaveAttribute("aria-valuenow", "25");
  await page.keyboard.press("Escape");
  await expect(meter).toBeVisible();
  await click(page, "Cancel");
  await expect(page.getByRole("dialog")).toHaveCount(0);
});

test("a refused backup is an error, not a file", async ({ page }) => {
  await serve(page);
  await refuse(page, "GET /cluster/backup", "denied");
  await page.goto("/cluster");
  await click(page, "Download a backup");
  await expect(page.locator(".toast.bad")).toContainText("denied");
});

test("revoking the certificates of an unknown name needs a confirmation", async ({ page }) => {
  await serve(page, admin);
  await page.goto("/access");
  await click(page, "Revoke certificates");
  const dialog = page.getByRole("dialog");
  const revoke = dialog.getByRole("button", { name: "Revoke", exact: true });
  await dialog.getByLabel("Name").fill("ada");
  await expect(revoke).toBeEnabled();
  await dialog.getByLabel("Name").fill("aad");
  await expect(revoke).toBeDisabled();
  await dialog.getByLabel("does not list user/aad").check();
  await expect(revoke).toBeEnabled();
  await dialog.getByLabel("Name").fill("aadd");
  await expect(revoke).toBeDisabled();
});
