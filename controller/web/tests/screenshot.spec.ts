// Writes the pictures in docs/images. `cargo xtask docs --screenshots` provides a new development cluster, which has the
// probe guest and the ISO of Memtest86+.

import { basename, resolve } from "node:path";

import { expect, type Locator, type Page, test } from "@playwright/test";

import { call, logIn } from "./cluster/session";
import { failOnPageErrors, hostOf, terminal } from "./cluster/steps";
import { click } from "./pages/steps";

const { DROVER_DEV_DIR: clusterDir = "", DROVER_ISO: iso = "" } = process.env;
const REPOSITORY = resolve("../..");
/** The smallest window that shows the whole menu. */
const WINDOW = { width: 1100, height: 680 };
const VOLUMES = ["shop-data", "shop-root"];
/** Memtest86+ fills its fields in during its first seconds. Its clock then changes the screen every second. */
const SCREEN_CHANGES = 10;

test.use({ viewport: WINDOW });
failOnPageErrors();

/** Writes a picture of the whole page, or of a window with this `height`. */
async function picture(page: Page, name: string, height?: number): Promise<void> {
  await expect(page.getByText("Loading…")).toHaveCount(0);
  const pageHeight = await page.evaluate(() => document.documentElement.scrollHeight);
  await page.setViewportSize({ ...WINDOW, height: height ?? pageHeight });
  await page.mouse.move(0, 0);
  const text = await page.locator("body").innerText();
  for (const path of [clusterDir, REPOSITORY]) expect(text, `${name}.png shows a path`).not.toContain(path);
  await page.screenshot({ path: `${REPOSITORY}/docs/images/${name}.png`, animations: "disabled" });
  await page.setViewportSize(WINDOW);
}

async function newVmForm(page: Page): Promise<void> {
  await page.goto("/add/vm");
  await page.getByLabel("Name").fill("memtest");
  await page.getByLabel("Source").selectOption("file");
  await page.getByLabel("File").setInputFiles(iso);
  await picture(page, "new-vm");
}

/** Starts the VM `shop`, whose guest keeps its load low. */
async function startShop(page: Page): Promise<void> {
  for (const name of VOLUMES) {
    await call(page, "POST /volumes", { name, size_bytes: 64 << 20 });
    await expect.poll(() => call(page, `GET /volumes/${name}`)).toMatchObject({ state: "ready" });
  }
  await call(page, "POST /vms", {
    name: "shop",
    kernel: "probe",
    cmdline: "own=4M rate=200 hz=100",
    memory_mib: 32,
    disks: VOLUMES.map((volume) => ({ volume })),
    start: true,
  });
  await hostOf(page, "shop");
  await page.goto("/vms/shop/console");
  await expect(terminal(page)).toContainText("probe t=");
}

async function storage(page: Page): Promise<void> {
  await page.goto("/storage");
  await expect(page.getByRole("rowheader")).toHaveText(VOLUMES);
  await picture(page, "storage");
}

async function cluster(page: Page): Promise<void> {
  await page.goto("/cluster");
  await expect(page.getByRole("region", { name: "Certificates" })).toContainText("Host host1");
  await picture(page, "cluster");
}

async function migration(page: Page): Promise<void> {
  const target = (await hostOf(page, "shop")) === "host2" ? "host3" : "host2";
  await page.goto("/vms/shop/migrate");
  await expect(page.getByText(/s blackout/)).toHaveCount(2);
  await picture(page, "migrate");
  await click(page, `Migrate to ${target}`);
  await expect(page.getByText(`shop was migrated to ${target}`)).toBeVisible();
  await expect(page.getByRole("region", { name: "Blackout" })).toBeVisible();
  await picture(page, "migration");
  await picture(page, "console", WINDOW.height);
}

async function maintenance(page: Page): Promise<void> {
  const host = await hostOf(page, "shop");
  await page.goto(`/maintenance/${host}`);
  await expect(page.getByText("1 of 1 VM can be migrated")).toBeVisible();
  await page.getByLabel("Reason").fill("new disks");
  await click(page, `Drain ${host}`);
  await expect(page.getByRole("heading", { name: `${host} is empty: safe to reboot` })).toBeVisible();
  await picture(page, "maintenance");

  await page.goto("/");
  await expect(page.getByText(/needs (your )?attention/i)).toBeVisible();
  await expect(page.getByRole("region", { name: "Controllers" })).toContainText("leader");
  await expect(page.getByRole("row", { name: /^host\d.*%/ })).toHaveCount(3);
  await picture(page, "overview");
}

/** The number of blue pixels. The firmware's screen has none, and that of Memtest86+ has a blue background. */
function bluePixels(canvas: Locator): Promise<number> {
  return canvas.evaluate((element: HTMLCanvasElement) => {
    const { width, height } = element;
    const data = width > 0 ? element.getContext("2d")?.getImageData(0, 0, width, height).data : undefined;
    const isBlue = (blue: number, at: number) => at % 4 === 2 && blue > 128 && data?.[at - 2] === 0;
    return data?.filter(isBlue).length ?? 0;
  });
}

async function screen(page: Page): Promise<void> {
  const guest = { name: "memtest", boot: "bios", cdrom: basename(iso), memory_mib: 128, start: true };
  await call(page, "POST /vms", guest);
  await hostOf(page, "memtest");
  await page.goto("/vms/memtest/screen");
  const seen = new Set<number>();
  const countScreens = async () => {
    const blue = await bluePixels(page.locator("canvas"));
    if (blue > 0) seen.add(blue);
    return seen.size;
  };
  await expect.poll(countScreens, { intervals: [1000] }).toBeGreaterThanOrEqual(SCREEN_CHANGES);
  await picture(page, "screen", 800);
}

test("pictures of the README and the manual", async ({ page }) => {
  await logIn(page, "/");
  // Memtest86+ comes last, because it leaves an emulated host no time for migrations.
  for (const step of [newVmForm, startShop, storage, cluster, migration, maintenance, screen]) {
    await test.step(step.name, () => step(page));
  }
});
