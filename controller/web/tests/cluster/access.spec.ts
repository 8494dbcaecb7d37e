// Tests users, tokens and their live updates against a real controller.

import { expect, test } from "@playwright/test";

import type { Session } from "../../src/api/types";
import { call, logIn } from "./session";

test("a token works until revoked, and both changes are audited", async ({ page, playwright, baseURL }) => {
  const description = `test ${Date.now()}`;
  await logIn(page, "/access");
  await page.getByRole("button", { name: "New token" }).click();
  await page.getByLabel("Purpose").fill(description);
  await page.getByRole("button", { name: "Create" }).click();
  const text = (await page.getByRole("dialog").locator("code").first().textContent()) ?? "";
  expect(text).toMatch(/^drover_/);
  await page.getByRole("button", { name: "I have copied it" }).click();

  const program = await playwright.request.newContext({
    baseURL: baseURL ?? "",
    ignoreHTTPSErrors: true,
    extraHTTPHeaders: { Authorization: `Bearer ${text}` },
  });
  expect((await program.get("/api/v1/session")).status()).toBe(200);
  await page.getByRole("button", { name: `Revoke ${description}` }).click();
  await page.getByRole("button", { name: "Revoke the token" }).click();
  await expect(page.getByText(description)).toHaveCount(0);
  await expect.poll(async () => (await program.get("/api/v1/session")).status()).toBe(401);

  await page.getByRole("link", { name: "Activity" }).click();
  await page.getByRole("link", { name: "Audit log" }).click();
  await expect(page.getByText("revoke token").first()).toBeVisible();
});

test("a user created in one window appears in another", async ({ page, context }) => {
  const name = `test-${Date.now()}`;
  await logIn(page, "/access");
  const other = await context.newPage();
  await other.goto("/access");
  await expect(other.getByRole("region", { name: "Users" })).toBeVisible();

  await page.getByRole("button", { name: "New user" }).click();
  await page.getByLabel("Name").fill(name);
  await page.getByLabel("Password").fill("too short");
  await page.getByRole("button", { name: "Create" }).click();
  await expect(page.getByRole("dialog").getByRole("alert")).toContainText("12");
  await page.getByLabel("Password").fill("correct horse battery");
  await page.getByRole("button", { name: "Create" }).click();
  await expect(other.getByRole("rowheader", { name })).toBeVisible();

  await page.getByRole("button", { name: `Delete ${name}` }).click();
  await page
    .getByRole("dialog")
    .getByRole("button", { name: `Delete ${name}` })
    .click();
  await expect(other.getByRole("rowheader", { name })).toHaveCount(0);
});

test("a browser whose token is revoked is logged out", async ({ page, browser }) => {
  const other = await browser.newPage();
  await logIn(other, "/hosts");
  const { token } = await call<Session>(other, "GET /session");
  await logIn(page, "/");
  await call(page, `DELETE /tokens/${token?.id ?? ""}`);
  await expect(other.getByText("Your session has ended")).toBeVisible();
  await call(other, "GET /hosts", undefined, 401);
  await other.close();
});

test("certificates are revoked by name, but not those of the only CA", async ({ page }) => {
  await logIn(page, "/access");
  await page.getByRole("button", { name: "Revoke certificates" }).click();
  const dialog = page.getByRole("dialog");
  const submit = dialog.getByRole("button", { name: "Revoke", exact: true });
  await dialog.getByLabel("Scope").selectOption("ca");
  await submit.click();
  await expect(dialog.getByText("no new CA")).toBeVisible();
  await dialog.getByLabel("Scope").selectOption("monitor");
  await dialog.getByLabel("Name").fill("retired");
  await dialog.getByLabel("I have checked the spelling").check();
  await submit.click();
  await expect(page.getByRole("row", { name: /monitor\/retired/ })).toBeVisible();
});
