// Dialogs show the dry run of their change before the user confirms it.

import { expect, type Page, type Route, test } from "@playwright/test";

import type { SideEffect } from "../../src/api/types";
import { admin, answer, dryRun, forecast, serve, snapshots, vm } from "./fixtures";
import { click, onChange, recordChanges, submit } from "./steps";

const ACCEPTED = { dry_run: { changes: [], omitted_changes: 0, unchanged: true, headroom: null } };
const NO_EFFECTS = "expects no side effects";

function effect(message: string, subject: string): SideEffect {
  return { kind: "forward_deleted", message, subjects: [subject], subject_count: 1 };
}

const refusal = (route: Route, status: number, code: string, message = code) =>
  answer(route, { error: { code, message } }, status);

/** Lets `reply` answer all dry runs, and returns their requests. */
async function onDryRun(page: Page, reply: (route: Route) => unknown): Promise<string[]> {
  const requests: string[] = [];
  await page.route("**/api/v1/dry-run/**", (route) => {
    const request = route.request();
    const path = request.url().split("/dry-run")[1] ?? "";
    requests.push(`${request.method()} ${path} ${request.postData() ?? ""}`.trim());
    return reply(route);
  });
  return requests;
}

const dialog = (page: Page) => page.getByRole("dialog");
const confirmation = (page: Page) => dialog(page).getByRole("button", { name: "Delete web" });

async function openDeletion(page: Page, reply: (route: Route) => unknown): Promise<string[]> {
  await serve(page);
  const requests = await onDryRun(page, reply);
  await page.goto("/vms/web");
  await click(page, "Delete");
  return requests;
}

test("a deletion waits for its side effects, and a cancel leaves no trace of them", async ({ page }) => {
  const changes = recordChanges(page);
  const held: Route[] = [];
  await page.clock.install();
  await serve(page);
  const requests = await onDryRun(page, (route) => held.push(route));
  await page.goto("/vms/web");
  await expect(page.getByRole("button", { name: "Delete", exact: true })).toBeVisible();
  await page.clock.pauseAt(Date.now() + 60_000);
  await click(page, "Delete");
  await expect.poll(() => page.clock.runFor(50).then(() => requests)).toEqual(["DELETE /vms/web"]);
  await expect(confirmation(page)).toBeDisabled();
  await confirmation(page).press("Enter");
  await page.clock.resume();
  await page.clock.fastForward(3000);
  await expect(dialog(page)).toContainText("The side effects are unknown");
  await expect(confirmation(page)).toBeEnabled();

  const side_effects = [effect("Port forwards are deleted.", "forward/nat0/tcp/80")];
  await Promise.all(held.map((route) => answer(route, { ...ACCEPTED, side_effects })));
  await expect(dialog(page)).toContainText("Port forwards are deleted.forward/nat0/tcp/80");
  await click(page, "Cancel");
  await expect(page.getByText("Port forwards are deleted")).toHaveCount(0);
  expect(changes).toEqual([]);
});

test("a failed dry run says so, and is repeated only on request", async ({ page }) => {
  let isDown = true;
  await page.clock.install();
  const requests = await openDeletion(page, (route) =>
    isDown ? refusal(route, 503, "no_leader") : answer(route, ACCEPTED),
  );
  await expect(dialog(page)).toContainText("The side effects are unknown. no_leader");
  await expect(confirmation(page)).toBeEnabled();
  await page.clock.fastForward(30_000);
  isDown = false;
  await click(page, "Check again");
  await expect(dialog(page)).toContainText(NO_EFFECTS);
  expect(requests).toHaveLength(2);
});

test("without a usable dry run, a dialog claims nothing and works", async ({ page }) => {
  const replies = [
    (route: Route) => refusal(route, 404, "route_not_found"),
    (route: Route) => refusal(route, 409, "protocol_version"),
    (route: Route) => refusal(route, 400, "no_dry_run"),
    // An older feature level lists neither changes nor side effects.
    (route: Route) => answer(route, { dry_run: { ...ACCEPTED.dry_run, unchanged: false } }),
  ];
  const changes = recordChanges(page);
  await serve(page);
  await page.goto("/vms/web");
  for (const reply of replies) {
    await onDryRun(page, reply);
    await click(page, "Delete");
    await expect(confirmation(page)).toBeEnabled();
    await expect(dialog(page).locator(".preview")).toBeEmpty();
    await (reply === replies.at(-1) ? submit(page, "Delete web") : click(page, "Cancel"));
  }
  expect(changes).toEqual(["DELETE /vms/web"]);
});

test("a dry run follows no redirect to the real change", async ({ page }) => {
  const changes = recordChanges(page);
  await openDeletion(page, (route) =>
    route.fulfill({ status: 307, headers: { Location: "/api/v1/vms/web" } }),
  );
  await expect(dialog(page)).toContainText("The side effects are unknown");
  expect(changes).toEqual([]);
});

test("a restore lists what it resets, and follows its form", async ({ page }) => {
  await serve(page, admin, {
    "/vms/web": vm("web", { state: "stopped", wanted_running: false }),
    "/snapshots": { items: snapshots.slice(0, 1), next_page: null },
  });
  const changes = [{ subject: "vm/web", field: "memory_mib", old: "4096", new: "512" }];
  await onDryRun(page, (route) =>
    route.request().postData()?.includes("disks_only")
      ? refusal(route, 409, "volume_in_use", "volume data is busy")
      : answer(route, {
          dry_run: { ...ACCEPTED.dry_run, changes },
          side_effects: [effect("These volumes are detached.", "volume/data")],
        }),
  );
  await page.goto("/vms/web?tab=snapshots");
  await click(page, "Restore before-upgrade");
  for (const text of ["The VM then runs", "memory: 4 GiB → 512 MiB", "These volumes are detached"])
    await expect(dialog(page)).toContainText(text);
  await page.getByLabel("Restore only the disks").check();
  await expect(dialog(page)).toContainText("The cluster would refuse thisvolume data is busy");
  await expect(dialog(page)).not.toContainText(/detached|then runs/);
});

test("publishing warns of an unknown team before and after, and drops a late answer", async ({ page }) => {
  const published = (team: string) => ({ all_teams: false, problem: `no user has a role for ${team} yet` });
  const held: Route[] = [];
  await serve(page);
  const requests = await onDryRun(page, (route) =>
    route.request().postData()?.includes("team=old")
      ? held.push(route)
      : answer(route, { ...ACCEPTED, ...published("team=wbe") }),
  );
  await onChange(page, "POST /publications", () => published("team=wbe"));
  await page.goto("/access");
  await click(page, "Publish");
  await dialog(page).getByLabel("VM", { exact: true }).fill("golden");
  const team = dialog(page).getByLabel("Team", { exact: true });
  await team.fill("team=old");
  await expect.poll(() => held).toHaveLength(1);
  await team.fill("team=wbe");
  await expect(dialog(page)).toContainText("no user has a role for team=wbe");
  await Promise.all(held.map((route) => answer(route, { ...ACCEPTED, ...published("team=old") })));
  await expect(dialog(page)).not.toContainText("team=old");
  await submit(page, "Publish");
  await expect(page.locator(".toast")).toContainText("no user has a role for team=wbe");
  // The incomplete form was not tried out.
  expect(requests).toHaveLength(2);
});

test("a password is sent only with the confirmed change", async ({ page }) => {
  const sent: unknown[] = [];
  await serve(page);
  const requests = await onDryRun(page, (route) => answer(route, ACCEPTED));
  await onChange(page, "POST /users", (body) => sent.push(body) && {});
  await page.goto("/access");
  await click(page, "New user");
  await dialog(page).getByLabel("Password").fill("correct horse battery");
  await dialog(page).getByLabel("Name").fill("eve");
  await expect(dialog(page)).toContainText(NO_EFFECTS);
  await submit(page, "Create");
  expect(requests.join()).toContain('"name":"eve"');
  expect(requests.join()).not.toContain("horse");
  expect(sent).toMatchObject([{ password: "correct horse battery" }]);
});

test("a bulk action merges its answers, and says what it has not checked", async ({ page }) => {
  await serve(page);
  const requests = await onDryRun(page, (route) => {
    const name = route.request().url().split("/").at(-1) ?? "";
    return name === "web-00001"
      ? refusal(route, 409, "vm_state", "it is protected")
      : answer(route, { ...ACCEPTED, side_effects: [effect("The volumes stay.", `volume/${name}`)] });
  });
  await page.goto("/vms?search=web-000");
  await expect(page.getByText("100 VMs match")).toBeVisible();
  await page.getByLabel("Select all loaded VMs").check();
  await click(page, "Delete");
  await expect(dialog(page).getByRole("list", { name: "Refusals" })).toContainText(
    "web-00001: it is protected",
  );
  await expect(dialog(page).getByRole("list", { name: "Side effects" }).getByRole("listitem")).toHaveText([
    /volume\/web-00049/,
  ]);
  await expect(dialog(page)).toContainText("of 50 more were not checked");
  expect(requests).toHaveLength(50);
});

test("the forecast of a migration uses the chosen bandwidth and maximum blackout", async ({ page }) => {
  await serve(page);
  await page.route("**/api/v1/vms/web/forecast?*", (route) => {
    const query = new URL(route.request().url()).searchParams;
    if (query.get("bandwidth_mib_s") !== "10") return route.fallback();
    const blackout_us = Number(query.get("max_downtime_ms")) * 1000;
    return answer(route, { ...dryRun(query.get("to") ?? ""), forecast: { ...forecast, blackout_us } });
  });
  await page.goto("/vms/web/migrate");
  const row = page.getByRole("row", { name: /^host2/ });
  await expect(row).toContainText(/18(\.0)?\sms blackout/);
  await page.getByText("Options", { exact: true }).click();
  await page.getByLabel("Bandwidth").fill("10");
  await page.getByLabel("Maximum blackout").fill("700");
  await expect(row).toContainText(/700(\.0)?\sms blackout/);
});
