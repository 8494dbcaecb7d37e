// The guest agent's report, and the guest's last output before a crash.

import { expect, test } from "@playwright/test";

import { answer, serve, vm } from "./fixtures";

const MARKUP = "<img src=x>";

test("the guest agent's report is shown as text", async ({ page }) => {
  await serve(page);
  const shown = vm("web-00000", {
    guest: {
      agent: "connected",
      age_s: 0,
      os: { id: null, name: `Debian ${MARKUP}`, version: null, kernel: "6.1.0" },
      addresses: [{ interface: "eth0", mac: null, address: "192.0.2.7", prefix: 24 }],
      filesystems: [{ mountpoint: "/srv", kind: "ext4", used_bytes: 2 ** 30, total_bytes: 2 ** 32 }],
    },
  });
  await page.route("**/api/v1/vms/web-00000", (route) => answer(route, shown));
  await page.goto("/vms/web-00000");
  await expect(page.getByText(`Debian ${MARKUP}`)).toBeVisible();
  await expect(page.getByText("192.0.2.7/24 (eth0)")).toBeVisible();
  await expect(page.getByText(/\/srv \(ext4\), 1.* of 4.* used/)).toBeVisible();
});

test("a crash is announced, and its last output is shown as text", async ({ page }) => {
  await serve(page);
  const crash = { kind: "panic", at_ms: 1, host: "host1", epoch: 4, current: true } as const;
  await page.route("**/api/v1/vms/web-00000", (route) =>
    answer(route, vm("web-00000", { last_crash: crash })),
  );
  await page.route("**/api/v1/vms/web-00000/crash", (route) => answer(route, { crash, console: MARKUP }));
  await page.goto("/vms/web-00000");
  await expect(page.getByText("It has not restarted since.")).toBeVisible();
  await page.getByRole("button", { name: "Show last output" }).click();
  await expect(page.getByRole("dialog")).toContainText(MARKUP);
});
