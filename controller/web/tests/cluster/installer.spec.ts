// Debian's graphical installer on a VM's screen. chaos-tests/firmware/test_installer.py starts the VM, and checks the
// hostname that the installer has received.

import { expect as expectSoon, type Locator, test } from "@playwright/test";

import type { Vm } from "../../src/api/types";
import { call, logIn } from "./session";

const { DROVER_VM: vm = "", DROVER_TEXT_BEFORE: before = "", DROVER_TEXT_AFTER: after = "" } = process.env;

/** Generous timeout, because a guest on an emulated host takes minutes to draw a page or to migrate. */
const TIMEOUT_MS = 1_800_000;
const expect = expectSoon.configure({ timeout: TIMEOUT_MS });

/** Coordinates in the installer's window of 1024 by 768 pixels. */
const SCREEN_WIDTH = 1024;
const ERROR_ICON = { x: 32, y: 152, width: 1, height: 1 };
const CONTINUE = { x: 960, y: 742 };
const FIELD = { x: 24, y: 221, width: 970, height: 14 };
const FIELD_END = { x: 980, y: 228, width: 1, height: 1 };
/** The narrowest average width of a character in the field, in pixels. */
const CHARACTER_WIDTH = 6;
/** Number of keys sent before waiting for their echo. Linux discards input if a program is ten keys behind. */
const KEYS_AHEAD = 4;

test.use({ viewport: { width: 1300, height: 1050 } });

/** Red, green, blue and alpha of each pixel in an area, row by row. */
function pixels(canvas: Locator, area: typeof FIELD): Promise<number[]> {
  return canvas.evaluate(
    (element: HTMLCanvasElement, { x, y, width, height }) => [
      ...(element.getContext("2d")?.getImageData(x, y, width, height).data ?? []),
    ],
    area,
  );
}

/** The distance from the field's left edge to its last dark pixel. */
async function textWidth(canvas: Locator): Promise<number> {
  const reds = (await pixels(canvas, FIELD)).filter((_, index) => index % 4 === 0);
  return Math.max(...reds.map((red, index) => (red < 128 ? index % FIELD.width : 0)));
}

async function clickContinue(canvas: Locator): Promise<void> {
  const scale = (await canvas.evaluate((element) => element.clientWidth)) / SCREEN_WIDTH;
  await canvas.click({ position: { x: CONTINUE.x * scale, y: CONTINUE.y * scale } });
}

test("the installer takes keys and clicks before and after a migration", async ({ page }) => {
  test.setTimeout(3 * TIMEOUT_MS);
  const canvas = page.locator("canvas");
  const showsError = async () => {
    const [red = 0, green = 0] = await pixels(canvas, ERROR_ICON);
    return red > green + 40;
  };
  const showsField = async () => (await pixels(canvas, FIELD_END)).every((value) => value === 255);
  const type = async (text: string, widthBefore: number) => {
    for (let start = 0; start < text.length; start += KEYS_AHEAD) {
      const end = Math.min(start + KEYS_AHEAD, text.length);
      await page.keyboard.type(text.slice(start, end));
      await expect.poll(() => textWidth(canvas)).toBeGreaterThan(widthBefore + end * CHARACTER_WIDTH);
    }
  };
  const read = () => call<Vm>(page, `GET /vms/${vm}`);

  await logIn(page, `/vms/${vm}`);
  await page.getByRole("link", { name: "Screen" }).click();
  await expect.poll(showsError, "the installer reports that it has no NIC").toBe(true);
  await clickContinue(canvas);
  await expect.poll(showsField, "the installer asks for the hostname").toBe(true);
  // The typed text replaces the selected default.
  await type(before, 0);

  let reconnections = 0;
  page.on("websocket", () => reconnections++);
  const to = (await read()).placement.host === "host1" ? "host2" : "host1";
  // Relax the migration limits, because emulated hosts send less than 1 MiB/s.
  const patience = { deadline_ms: TIMEOUT_MS, max_downtime_ms: 1000, allow_postcopy: true };
  await call(page, "POST /migrations", { vm, to, ...patience });
  await expect.poll(read).toMatchObject({ migration: null });
  expectSoon(await read()).toMatchObject({ state: "running", placement: { host: to } });

  await type(after, await textWidth(canvas));
  await clickContinue(canvas);
  await expect.poll(showsField, "the installer leaves the question").toBe(false);
  expect(reconnections).toBe(0);
});
