// Tests the page for notification targets and silences.

import { expect, test } from "@playwright/test";

import { answer, serve, viewer } from "./fixtures";
import { chatTarget, silence } from "./notify-fixtures";
import { click, onChange, refuse, submit } from "./steps";

test("a mail target is added, and a failed test keeps the form open", async ({ page }) => {
  const sent: unknown[] = [];
  await serve(page);
  await onChange(page, "POST /notify-targets/ops", (body) => {
    sent.push(body);
    return chatTarget;
  });
  await refuse(page, "POST /notify-targets/ops", "notify_failed", 1);
  await page.goto("/notifications");
  await click(page, "Add a target");
  await page.getByLabel("Name", { exact: true }).fill("ops");
  await page.getByLabel("Recipients").fill("ops@example.com; ada@example.com");
  await page.getByLabel("Mail server").fill("smtp.example.com:587");
  await page.getByLabel("Credentials").selectOption("password");
  await page.getByLabel("Username", { exact: true }).fill("ada");
  await page.getByLabel("Password", { exact: true }).fill("hush");
  await click(page, "Test and add");
  await expect(page.getByRole("dialog")).toContainText(/notify_failed/i);
  await submit(page, "Test and add");
  expect(sent).toEqual([
    {
      url: "mailto:ops@example.com,ada@example.com",
      smtp_server: "smtp.example.com:587",
      smtp_security: "auto",
      from: "",
      severity: "warning",
      ca_pem: "",
      credentials: { username: "ada", password: "hush" },
    },
  ]);
});

test("a failing target is tested, changed without its secrets, and removed", async ({ page }) => {
  const sent: unknown[] = [];
  await serve(page);
  for (const request of [
    "POST /notify-targets/chat/test",
    "PATCH /notify-targets/chat",
    "DELETE /notify-targets/chat",
  ]) {
    await onChange(page, request, (body) => {
      sent.push(request.startsWith("PATCH") ? body : request);
      return chatTarget;
    });
  }
  await page.goto("/notifications");
  await expect(page.getByRole("region", { name: "Targets" })).toContainText("<b>channel is archived</b>");
  await click(page, "Test chat");
  await expect(page.getByText("chat accepted a test message")).toBeVisible();
  await click(page, "Change chat");
  await page.getByLabel("Severity").selectOption("critical");
  await submit(page, "Test and save");
  await click(page, "Remove chat");
  await submit(page, "Remove the target");
  expect(sent).toEqual([
    "POST /notify-targets/chat/test",
    { severity: "critical" },
    "DELETE /notify-targets/chat",
  ]);
});

test("only an existing target can be saved without a test", async ({ page }) => {
  const sent: unknown[] = [];
  await serve(page);
  await onChange(page, "PATCH /notify-targets/chat", (body) => {
    sent.push(body);
    return chatTarget;
  });
  await page.goto("/notifications");
  await click(page, "Change chat");
  await page.getByLabel("Send no test").check();
  await submit(page, "Save");
  expect(sent).toEqual([{ skip_test: true }]);
  await click(page, "Add a target");
  await expect(page.getByLabel("Recipients")).toBeVisible();
  await expect(page.getByLabel("Send no test")).toHaveCount(0);
});

test("a silence is added, and another is ended", async ({ page }) => {
  const sent: unknown[] = [];
  await serve(page);
  await page.route(/\/api\/v1\/silences/, (route) => {
    const request = route.request();
    if (request.method() === "GET") return route.fallback();
    sent.push(request.method() === "POST" ? request.postDataJSON() : new URL(request.url()).search);
    return answer(route, silence);
  });
  await page.goto("/notifications");
  await click(page, "Add a silence");
  await page.getByLabel("Subject").fill("vm/db");
  await page.getByLabel("Duration").selectOption("1 day");
  await submit(page, "Silence");
  await click(page, "End the silence of host/host3");
  await expect
    .poll(() => sent)
    .toEqual([
      { subject: "vm/db", kind: "all", duration_ms: 86_400_000, comment: "" },
      "?subject=host%2Fhost3&kind=all",
    ]);
});

test("a viewer sees the silences, but no targets", async ({ page }) => {
  await serve(page, viewer);
  await page.goto("/notifications");
  await expect(page.getByRole("region", { name: "Silences" })).toContainText("all kinds: new disks");
  await expect(page.getByRole("button", { name: "Add a silence" })).toHaveAccessibleDescription(/operator/);
  await expect(page.getByRole("region", { name: "Targets" })).toHaveCount(0);
});
