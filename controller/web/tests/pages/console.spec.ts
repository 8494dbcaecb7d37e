// The serial console: input, and resuming after a disconnect.

import { expect, test, type WebSocketRoute } from "@playwright/test";

import { serve } from "./fixtures";

test("after an interruption the console resumes at its offset and reports the lost output", async ({
  page,
}) => {
  await serve(page);
  const offsets: (string | null)[] = [];
  const sockets: WebSocketRoute[] = [];
  await page.routeWebSocket("**/console*", (socket) => {
    sockets.push(socket);
    offsets.push(new URL(socket.url()).searchParams.get("offset"));
    if (offsets.length === 1) {
      socket.send('{"offset": 1000}');
      socket.send(Buffer.from("first part"));
    } else {
      socket.send('{"offset": 1510}');
      socket.send(Buffer.from("second part"));
    }
  });
  await page.goto("/vms/web-00000/console");
  const terminal = page.locator(".xterm-rows");
  await expect(terminal).toContainText("first part");
  await sockets[0]?.close({ code: 1001, reason: "this controller stops" });
  await expect(terminal).toContainText("second part");
  await expect(terminal).toContainText("first part");
  await expect(terminal).toContainText("[500 bytes of output were dropped]");
  expect(offsets).toEqual([null, "1010"]);
});

test("input goes to the guest, and Ctrl-] leaves the terminal", async ({ page }) => {
  await serve(page);
  await page.goto("/vms/web-00000/console");
  await expect(page.locator(".xterm-rows")).toContainText("login:");
  await page.keyboard.type("root");
  await expect(page.locator(".xterm-rows")).toContainText("login: root");
  await page.keyboard.press("Control+]");
  await expect(page.getByRole("link", { name: "web-00000" })).toBeFocused();
});
