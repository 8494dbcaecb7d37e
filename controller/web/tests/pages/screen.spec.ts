// The screen page, tested with a mock RFB server.

import AxeBuilder from "@axe-core/playwright";
import { expect, type Page, test, type WebSocketRoute } from "@playwright/test";

import { admin, answer, serve, vm } from "./fixtures";

const web = vm("web");
const withFirmware = { ...web, spec: { ...web.spec, boot: "uefi" } };

/** Mock RFB replies: the handshake, then an update that enables scan codes and draws one red pixel on a 2x1 screen. */
const REPLIES = [
  "0101",
  "00000000",
  "00020001" + "20180001 00ff00ff00ff 100800 000000" + "00000000",
  "00000002" + "0000000000000000 fffffefe" + "0000000000010001 00000000 ff000000",
];

/** Opens the screen. Returns the connections, and the viewer's bytes in hexadecimal. */
async function open(page: Page) {
  const seen = { sockets: [] as WebSocketRoute[], hex: "" };
  await serve(page, admin, { "/vms/web": withFirmware });
  await page.routeWebSocket("**/api/v1/vms/web/screen", (socket) => {
    const replies = [...REPLIES];
    seen.sockets.push(socket);
    socket.send(Buffer.from("RFB 003.008\n"));
    socket.onMessage((message) => {
      seen.hex += Buffer.from(message).toString("hex");
      const reply = replies.shift();
      if (reply) socket.send(Buffer.from(reply.replaceAll(" ", ""), "hex"));
    });
  });
  await page.goto("/vms/web");
  // noVNC looks for a socket's methods only in its own class, and Playwright's substitute inherits them.
  await page.evaluate(() => {
    const inherited = Object.getOwnPropertyDescriptors(Reflect.getPrototypeOf(WebSocket.prototype));
    Object.defineProperties(WebSocket.prototype, inherited);
  });
  await page.getByRole("link", { name: "Screen" }).click();
  const pixel = (canvas: HTMLCanvasElement) => [
    ...(canvas.getContext("2d")?.getImageData(0, 0, 1, 1).data ?? []),
  ];
  await expect.poll(() => page.locator("canvas").evaluate(pixel)).toEqual([255, 0, 0, 255]);
  return seen;
}

test("the screen accepts keys, obeys the CSP, and Ctrl-] leaves it and releases the Ctrl key", async ({
  page,
}) => {
  const complaints: string[] = [];
  page.on("console", (message) => {
    if (message.type() === "error") complaints.push(message.text());
  });
  const seen = await open(page);
  await page.keyboard.press("a");
  await expect.poll(() => seen.hex).toContain("ff000001" + "00000061" + "0000001e");
  await page.keyboard.press("Control+]");
  await expect(page.getByRole("link", { name: "web", exact: true })).toBeFocused();
  await expect.poll(() => seen.hex).toMatch(/ff0000000000ffe30000001d$/);
  expect((await new AxeBuilder({ page }).analyze()).violations).toEqual([]);
  expect(complaints).toEqual([]);
});

test("pasted text is sent with its layout, and Ctrl-Alt-Del after a confirmation", async ({ page }) => {
  const seen = await open(page);
  let body: unknown;
  await page.route("**/vms/web/keys", async (route) => {
    body = route.request().postDataJSON();
    await answer(route, { keystrokes: 4 });
  });
  await page.getByRole("button", { name: "Paste text" }).click();
  await page.getByLabel("Text", { exact: true }).fill("grün");
  await page.getByLabel("Keyboard layout").selectOption("de");
  await page.getByRole("button", { name: "Type" }).click();
  await expect(page.locator("canvas")).toBeFocused();
  expect(body).toEqual({ text: "grün", layout: "de" });

  await page.getByRole("button", { name: "Ctrl-Alt-Del" }).click();
  await page.getByRole("button", { name: "Press" }).click();
  await expect.poll(() => seen.hex).toContain("ff000001" + "0000ffff" + "000000d3");
});

test("the screen connects again after a lost controller, and shows the reason of a final close", async ({
  page,
}) => {
  const { sockets } = await open(page);
  await sockets[0]?.close({ code: 1001, reason: "this controller stops" });
  await expect.poll(() => sockets.length).toBe(2);
  await sockets[1]?.close({ code: 1011, reason: "the VMM has sent an invalid picture" });
  await expect(page.getByText("invalid picture")).toBeVisible();
  await page.getByRole("button", { name: "Reconnect" }).click();
  await expect(page.locator("canvas")).toBeFocused();
});

for (const [shown, explanation] of [
  [web, "boots without firmware"],
  [{ ...withFirmware, state: "stopped" }, "is not running"],
] as const) {
  test(`the page explains that a VM ${explanation}`, async ({ page }) => {
    await serve(page, admin, { "/vms/web": shown });
    await page.goto("/vms/web/screen");
    await expect(page.getByText(explanation)).toBeVisible();
    await expect(page.locator("canvas")).toHaveCount(0);
  });
}
