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

test("a reconnection names its run, so that a missed restart is marked", async ({ page }) => {
  await serve(page);
  const queries: string[] = [];
  const sockets: WebSocketRoute[] = [];
  await page.routeWebSocket("**/console*", (socket) => {
    sockets.push(socket);
    queries.push(new URL(socket.url()).search);
    socket.send(JSON.stringify({ offset: 0, epoch: sockets.length }));
    socket.send(Buffer.from(`boot ${sockets.length}`));
  });
  await page.goto("/vms/web-00000/console");
  const terminal = page.locator(".xterm-rows");
  await expect(terminal).toContainText("boot 1");
  await sockets[0]?.close({ code: 1000, reason: "web-00000 is stopped" });
  await page.getByRole("button", { name: "Reconnect" }).click();
  await expect(terminal).toContainText("boot 2");
  await expect(terminal).toContainText("[web-00000 was restarted]");
  expect(queries).toEqual(["", "?offset=6&epoch=1"]);
});
