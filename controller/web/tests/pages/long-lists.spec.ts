// Tests lists of 20,000 rows: each row is fetched once before it becomes visible, and few rows are in the DOM.

import { expect, test } from "@playwright/test";

import { answer, part, serve, vm, volume } from "./fixtures";

const ROWS = 20_000;
const PAGE_ROWS = 200;
/** Number of rows scrolled in one step, about 30 screens. */
const JUMP = 500;
const ROW_HEIGHT = 38;

const nameOf = (row: number) => `row-${String(row).padStart(5, "0")}`;

for (const [label, address, list, make] of [
  ["VMs", "/vms", "/api/v1/vms", vm],
  ["Volumes", "/storage", "/api/v1/volumes", volume],
] as const) {
  test(`${label}: the next 500 rows are prefetched`, async ({ page }) => {
    const all = Array.from({ length: ROWS }, (_, row) => make(nameOf(row)));
    const requested: string[] = [];
    let gate = Promise.resolve();
    await serve(page);
    // Neither events nor timers refresh the list, so only scrolling causes requests.
    await page.route("**/api/v1/events", () => undefined);
    await page.clock.install({ time: 0 });
    await page.clock.pauseAt(3_600_000);
    await page.route(
      ({ pathname }) => pathname === list,
      async (route) => {
        const { search, searchParams } = new URL(route.request().url());
        requested.push(search);
        await gate;
        await answer(
          route,
          part(all, searchParams, ({ name }) => name),
        );
      },
    );
    await page.goto(address);
    const table = page.getByRole("region", { name: label });
    await expect.poll(() => page.clock.runFor(50).then(() => table.count())).toBe(1);
    const loadedRows = async () => (await table.evaluate((box) => box.scrollHeight)) / ROW_HEIGHT;

    for (let row = JUMP - 1; row < ROWS; row += JUMP) {
      await expect.poll(loadedRows, { intervals: [20] }).toBeGreaterThan(Math.min(row + 50, ROWS));
      expect(requested.length * PAGE_ROWS).toBeLessThan(row + JUMP);
      let open = (): void => undefined;
      gate = new Promise((resolve) => (open = resolve));
      await table.evaluate((box, top) => box.scrollTo(0, top), row * ROW_HEIGHT);
      await expect(table.getByTitle(nameOf(row))).toBeVisible();
      expect(await table.locator("tr").count()).toBeLessThan(50);
      open();
    }
    await expect(table.locator("table")).toHaveAttribute("aria-rowcount", String(ROWS + 1));
    expect(requested).toHaveLength(ROWS / PAGE_ROWS);
  });
}
