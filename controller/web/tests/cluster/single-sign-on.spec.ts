// Tests single sign-on with the provider at DROVER_ISSUER. chaos-tests/operators/test_browser.py sets the groups and roles.

import type { Server } from "node:http";

import { expect, type Page, type Response, test } from "@playwright/test";

import type { Session } from "../../src/api/types";
import { type Person, startProvider } from "./provider";
import { call, logIn, user } from "./session";

const issuer = process.env.DROVER_ISSUER ?? "";
const people = new Map<string, Person>();
let provider: Server;

test.beforeAll(async () => {
  expect(issuer, "DROVER_ISSUER must be set").not.toBe("");
  provider = await startProvider(issuer, process.env.DROVER_URL ?? "", people);
});

test.afterAll(() => {
  provider.close().closeAllConnections();
});

/** Logs in through the provider without an existing session. Returns the controller's response. */
async function signOn(page: Page, person: Person): Promise<Response> {
  const account = `account-of-${person.name}`;
  people.set(account, person);
  await page.context().clearCookies();
  await page.goto("/");
  await page.getByRole("button", { name: "Log in with single sign-on" }).click();
  await page.getByLabel("Account").fill(account);
  const answer = page.waitForResponse(/\/sso\/callback\?/);
  await page.keyboard.press("Enter");
  await page.waitForURL(({ origin }) => origin !== issuer);
  return answer;
}

async function sessionOf(page: Page): Promise<Session> {
  await expect(page.getByRole("button", { name: "Log out" })).toBeVisible();
  return call(page, "GET /session");
}

async function expectRefusal(
  page: Page,
  answer: Response | null,
  status: number,
  why: string,
): Promise<void> {
  await expect(page.locator("body")).toContainText(why);
  expect(answer?.status()).toBe(status);
  expect(answer?.headers()["content-type"]).toContain("text/plain");
  await call(page, "GET /session", undefined, 401);
}

/** Returns a callback URL with an unused authorization code, and leaves the browser logged out. */
async function unusedCallback(page: Page, name: string): Promise<string> {
  await signOn(page, { name, groups: ["staff"] });
  await logOut(page);
  const next = async (url: string) =>
    (await page.request.get(url, { maxRedirects: 0 })).headers().location ?? "";
  const callback = await next(await next("/sso/start"));
  expect(callback).toMatch(/\/sso\/callback\?.*code=/);
  return callback;
}

async function logOut(page: Page): Promise<void> {
  await page.getByRole("button", { name: "Log out" }).click();
  await expect(page.getByLabel("Password")).toBeVisible();
}

test("roles are derived from groups at each log-in", async ({ page }) => {
  await signOn(page, { name: "grace", groups: ["web", "choir"] });
  expect(await sessionOf(page)).toMatchObject({
    user: "grace",
    roles: [{ role: "operator", vms: "team=web" }],
  });
  await signOn(page, { name: "grace", groups: ["staff"], toldIn: "userinfo" });
  expect(await sessionOf(page)).toMatchObject({ user: "grace", roles: [{ role: "viewer", vms: null }] });
});

test("a user whose groups have no role is rejected", async ({ page }) => {
  await expectRefusal(page, await signOn(page, { name: "linus", groups: ["choir"] }), 403, "no group");
});

test("the name of a local user is refused, and that user stays as it is", async ({ page }) => {
  await expectRefusal(page, await signOn(page, { name: user, groups: ["staff"] }), 403, "another user");
  await logIn(page, "/");
  expect((await sessionOf(page)).roles).toEqual([{ role: "admin", vms: null }]);
});

test("a log-in completes only in the browser that started it", async ({ page, browser }) => {
  const callback = await unusedCallback(page, "edsger");
  const other = await browser.newPage();
  await expectRefusal(other, await other.goto(callback), 401, "browser");
  // The callback also fails after the other browser has started its own log-in.
  await other.goto("/sso/start");
  await expectRefusal(other, await other.goto(callback), 401, "browser");
  await other.close();
  await page.goto(callback);
  expect((await sessionOf(page)).user).toBe("edsger");
});

test("an authorization code works only once", async ({ page, context }) => {
  const callback = await unusedCallback(page, "barbara");
  const withAttempt = await context.cookies();
  await page.goto(callback);
  await logOut(page);
  await context.addCookies(withAttempt);
  await expectRefusal(page, await page.goto(callback), 401, "refused the code");
});
