// Log-in, session expiry and denied actions.

import { expect, test } from "@playwright/test";

import { admin, answer, serve, viewer } from "./fixtures";

const refused = { error: { code: "unauthenticated", message: "wrong user or password", request_id: "c1-7" } };

test("logging in leads to the originally requested page", async ({ page }) => {
  await serve(page, null);
  let attempts = 0;
  await page.route("**/api/v1/session", async (route) => {
    if (route.request().method() !== "POST") return route.fallback();
    attempts += 1;
    return attempts === 1 ? answer(route, refused, 401) : answer(route, admin);
  });
  await page.goto("/hosts/host1");
  await expect(page.getByLabel("User")).toBeFocused();
  await page.keyboard.type("ada");
  await page.keyboard.press("Tab");
  await page.keyboard.type("wrong");
  await page.keyboard.press("Enter");
  await expect(page.getByRole("alert")).toContainText("wrong user or password");
  await expect(page.getByLabel("Password")).toBeFocused();
  await expect(page.getByLabel("Password")).toHaveValue("");
  await page.keyboard.type("correct horse battery");
  await page.keyboard.press("Enter");
  await expect(page.getByRole("heading", { level: 1, name: "host1" })).toBeVisible();
});

test("the overview is prefetched, but shown only with a valid session", async ({ page }) => {
  await serve(page);
  const asked = Promise.all(["cluster", "hosts"].map((name) => page.waitForRequest(`**/api/v1/${name}?*`)));
  await page.route("**/api/v1/**", async (route) => {
    await asked;
    await answer(route, refused, 401);
  });
  await page.goto("/");
  await expect(page.getByLabel("User")).toBeFocused();
  await expect(page.getByText("Your session has ended")).toHaveCount(0);
  await page.unrouteAll({ behavior: "wait" });
  await serve(page);
  await page.getByLabel("User").fill("ada");
  await page.getByLabel("Password").fill("correct horse battery");
  await page.getByRole("button", { name: "Log in" }).click();
  await expect(page.getByRole("region", { name: "Controllers" })).toContainText("leader");
});

test("an expired session shows the log-in, then returns to the page", async ({ page }) => {
  await serve(page);
  await page.goto("/access");
  await expect(page.getByRole("heading", { level: 1, name: "Access" })).toBeVisible();
  // Use one route before and after expiry, because removing a route passes its pending requests to the server.
  let hasEnded = true;
  await page.route("**/api/v1/**", (route) => {
    if (route.request().method() === "POST") hasEnded = false;
    return hasEnded ? answer(route, refused, 401) : route.fallback();
  });
  await expect(page.getByText("Your session has ended")).toBeVisible();
  await page.getByLabel("User").fill("ada");
  await page.getByLabel("Password").fill("correct horse battery");
  await page.getByRole("button", { name: "Log in" }).click();
  await expect(page.getByRole("heading", { level: 1, name: "Access" })).toBeVisible();
});

test("a viewer sees why an action is disabled", async ({ page }) => {
  let changes = 0;
  page.on("request", (request) => {
    if (request.method() !== "GET") changes += 1;
  });
  await serve(page, viewer);
  await page.goto("/vms/web-00000");
  const stop = page.getByRole("button", { name: "Stop" });
  await expect(stop).toHaveAttribute("aria-disabled", "true");
  await stop.focus();
  await expect(stop).toHaveAccessibleDescription("Requires the role vm-user; your role is viewer");
  await expect(stop.getByText("Requires the role vm-user")).toBeVisible();
  await page.keyboard.press("Enter");
  await expect(page.getByRole("dialog")).toHaveCount(0);
  expect(changes).toBe(0);
});
