// The console goes on where it was cut off.

import { expect, test, type WebSocketRoute } from "@playwright/test";

import { serve } from "./fixtures";

test("after an interruption the console goes on at its offset, and says what is missing", async ({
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

test("what is typed goes to the guest, and Ctrl-] leads out", async ({ page }) => {
  await serve(page);
  await page.goto("/vms/web-00000/console");
  await expect(page.locator(".xterm-rows")).toContainText("login:");
  await page.keyboard.type("root");
  await expect(page.locator(".xterm-rows")).toContainText("login: root");
  await page.keyboard.press("Control+]");
  await expect(page.getByRole("link", { name: "web-00000" })).toBeFocused();
});
