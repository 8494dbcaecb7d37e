// After Cancel, the console sends nothing more, and says if a request may have taken effect.

import { expect, type Page, type Route, test } from "@playwright/test";

import { admin, answer, availability, cluster, serve } from "./fixtures";
import { click, recordChanges } from "./steps";

type Fault = (route: Route) => unknown;

const cut: Fault = (route) => route.abort();
const FAULTS: Record<string, Fault> = {
  "the network is cut": cut,
  "there is no leader": (route) => answer(route, { error: { code: "no_leader", message: "no leader" } }, 503),
  "the request hangs": () => undefined,
};

/** Makes all changes fail. The clock is the test's, so that it can skip the time of the retries. */
async function failChanges(page: Page, fault: Fault): Promise<string[]> {
  await page.clock.install();
  await page.route("**/api/v1/**", (route) =>
    route.request().method() === "GET" ? route.fallback() : fault(route),
  );
  return recordChanges(page);
}

/** Lets the time of all retries pass, and checks that no change is sent. */
async function expectNoMore(page: Page, changes: readonly string[]): Promise<void> {
  // Requests are reported in their order, so this one follows all that were sent before.
  const flush = () => page.evaluate(async () => (await fetch("/api/v1/session")).status);
  await flush();
  const sent = [...changes];
  await page.clock.fastForward(30_000);
  await flush();
  await flush();
  expect(changes).toEqual(sent);
}

const notice = (page: Page) => page.locator(".toast.bad").filter({ hasText: "may have taken effect" });

for (const [name, fault] of Object.entries(FAULTS)) {
  test(`a cancelled deletion is not repeated when ${name}`, async ({ page }) => {
    await serve(page);
    const changes = await failChanges(page, fault);
    await page.goto("/vms/web");
    await click(page, "Delete");
    await click(page, "Delete web");
    await expect.poll(() => changes).toContain("DELETE /vms/web");
    await click(page, "Cancel");
    await expect(notice(page)).toContainText("“Delete web” was cancelled");
    await expectNoMore(page, changes);

    // The cancel does not affect the next request.
    await click(page, "Shut down");
    await expect.poll(() => changes).toContain("POST /vms/web/shutdown");
  });
}

test("a deletion that is cancelled while offline is never sent", async ({ page }) => {
  await serve(page);
  const changes = await failChanges(page, cut);
  await page.goto("/vms/web");
  await click(page, "Delete");
  await page.route("**/api/v1/vms/web", cut);
  await click(page, "Delete web");
  await click(page, "Cancel");
  await expect(page.getByText("“Delete web” was cancelled", { exact: true })).toBeVisible();
  await page.unroute("**/api/v1/vms/web");
  await expectNoMore(page, changes);
  expect(changes).toEqual([]);
});

test("the Back button cancels a cluster shutdown", async ({ page }) => {
  await serve(page);
  const changes = await failChanges(page, cut);
  await page.goto("/hosts");
  await page.getByRole("navigation", { name: "Pages" }).getByRole("link", { name: "Cluster" }).click();
  await click(page, "Shut the cluster down");
  await click(page, "Shut all guests down");
  await expect.poll(() => changes).toContain("POST /cluster/shutdown");
  await page.goBack();
  await expect(notice(page)).toBeVisible();
  await expectNoMore(page, changes);
});

test("Cancel also ends the later requests of a dialog", async ({ page }) => {
  const undecided_hosts = ["host1", "host2"].map((name) => ({ name, vms: 2, rebooted: true }));
  await serve(page, admin, {
    "/cluster": { ...cluster, availability: { ...availability, undecided_hosts } },
  });
  const changes = await failChanges(page, () => undefined);
  await page.goto("/cluster");
  await click(page, "Confirm power-off");
  await page.getByLabel("I have verified").check();
  await click(page, "Confirm 2 hosts");
  await expect.poll(() => changes).toHaveLength(1);
  await click(page, "Cancel");
  await expectNoMore(page, changes);
  expect(changes).toEqual(["POST /hosts/host1/confirm-off"]);
});

test("a change that never gets an answer is not reported as refused", async ({ page }) => {
  await serve(page);
  await failChanges(page, cut);
  await page.goto("/cluster");
  await click(page, "Shut the cluster down");
  await click(page, "Shut all guests down");
  await page.clock.fastForward(30_000);
  await expect(page.getByRole("dialog")).toContainText("may have taken effect");
});

test("skipping the rest of a bulk action ends its retries", async ({ page }) => {
  await serve(page);
  const changes = await failChanges(page, cut);
  await page.goto("/vms?search=web-0000");
  await expect(page.getByText("10 VMs match")).toBeVisible();
  await page.getByLabel("Select all loaded VMs").check();
  await click(page, "Delete");
  await click(page, "Delete 10 VMs");
  await expect.poll(() => new Set(changes).size).toBe(4);
  await click(page, "Skip the rest");
  await expect(page.getByRole("dialog")).toContainText("0 accepted, 0 refused, 4 unanswered, 6 skipped");
  await expectNoMore(page, changes);
});
