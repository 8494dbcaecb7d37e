// The console speaks in the words of its own forms, and understands what people type.

import { expect, test } from "@playwright/test";

import { admin, answer, audit, serve, viewer, vm } from "./fixtures";
import { problem, problemList } from "./problem-fixtures";
import { click, onChange, refuse, submit } from "./steps";

test("a refusal names the field and the unit of the form", async ({ page }) => {
  await serve(page);
  const message = "deadline_ms is 691200000, at most 604800000 is allowed";
  const error = { code: "invalid_argument", message, field: "deadline_ms" };
  await page.route("**/api/v1/hosts/host1/drain", (route) => answer(route, { error }, 400));
  await page.goto("/maintenance/host1");
  await click(page, "Drain host1");
  await expect(page.getByRole("alert")).toContainText("“deadline” is 8 d, at most 7 d is allowed");
});

test("a remedy names the button, and shows other commands as code", async ({ page }) => {
  const remedy = "see `journalctl -b` there, or run `ctl host confirm-off host1`";
  const down = { ...problem("host_down", "host/host1", "Host host1 is down"), remedy };
  await serve(page, admin, { "/problems": problemList(down) });
  await page.goto("/");
  const panel = page.getByRole("region", { name: "Needs attention" });
  await expect(panel).toContainText(
    "see journalctl -b there, or use “Confirm power-off” on the page of host1",
  );
  await expect(panel.getByRole("code")).toHaveText("journalctl -b");
});

test("blanks around a value are not sent, but those inside are", async ({ page }) => {
  const sent: unknown[] = [];
  await serve(page);
  await onChange(page, "POST /hosts/host1/drain", (body) => sent.push(body) && {});
  await page.goto("/maintenance/host1");
  await page.getByLabel("Reason").pressSequentially(" new disks ");
  await click(page, "Drain host1");
  await expect.poll(() => sent).toEqual([expect.objectContaining({ reason: "new disks" })]);
});

test("a second value of a label's key needs a confirmation", async ({ page }) => {
  const web = vm("web");
  web.spec.labels = ["team=web"];
  const sent: unknown[] = [];
  await serve(page, admin, { "/vms/web": web });
  await onChange(page, "PATCH /vms/web", (body) => sent.push(body) && web);
  await page.goto("/vms/web");
  await click(page, "Change");
  await page.getByLabel("Labels").fill("team=db");
  await click(page, "Save");
  await expect(page.getByRole("dialog")).toContainText("Press Enter, and team=db replaces team=web");
  expect(sent).toEqual([]);
  await page.getByLabel("Labels").press("Enter");
  await expect(page.getByRole("dialog")).toContainText("A key has one value: team=db replaces team=web");
  await submit(page, "Save");
  expect(sent).toEqual([{ labels: { team: "db" } }]);
});

test("the next user sees no messages of the previous one", async ({ page }) => {
  await serve(page);
  await refuse(page, "POST /hosts/host1/cordon", "host_down");
  await onChange(page, "POST /session", () => viewer);
  await page.goto("/hosts/host1");
  await click(page, "Cordon");
  await expect(page.locator(".toast")).toHaveCount(1);
  await click(page, "Log out");
  await page.getByLabel("User").fill("vic");
  await page.getByLabel("Password").fill("correct horse battery");
  await click(page, "Log in");
  await expect(page.getByRole("heading", { level: 1, name: "host1" })).toBeVisible();
  await expect(page.locator(".toast")).toHaveCount(0);
});

test("on a phone, the audit log finds a user by name, and shows results and values", async ({ page }) => {
  const changes = [{ subject: "vm/web-00002", field: "note", old: null, new: "<b>mine</b>" }];
  const items = [{ ...audit[0], unchanged: true }, { ...audit[1], changes }, audit[2]];
  await serve(page);
  await page.route("**/api/v1/audit?*", (route) => {
    const isOfAda = new URL(route.request().url()).searchParams.get("caller") === "user/ada";
    return answer(route, { items: isOfAda ? items : [], next_page: null });
  });
  await page.setViewportSize({ width: 375, height: 740 });
  await page.goto("/activity?show=audit&caller=Ada");
  const results = page.getByRole("region", { name: "Changes" }).getByRole("button");
  await expect(results).toHaveText(["no change", "done", "refused"]);
  await expect(results.last()).toBeInViewport();
  await click(page, "done");
  await expect(page.getByRole("dialog").getByRole("cell")).toHaveText(["–", "<b>mine</b>"]);
  await submit(page, "Close");
  await click(page, "refused");
  await expect(page.getByRole("dialog")).toContainText("web-00000 has the volume");
});
