// Sets, changes and removes the schedule of maintenance runs.

import { expect, type Page, test } from "@playwright/test";

import type { MaintenanceSchedule } from "../../src/api/types";
import { admin, serve } from "./fixtures";
import { schedule } from "./maintenance-fixtures";
import { click, onChange, submit } from "./steps";

/** Opens the page. The test may replace the schedule in the result, as another user would. */
async function open(page: Page, initial: MaintenanceSchedule | null) {
  const state = { schedule: initial, bodies: [] as unknown[] };
  await serve(page, admin, { "/maintenance/schedule": () => ({ schedule: state.schedule }) });
  await onChange(page, "POST /maintenance/schedule", (body) => {
    state.bodies.push(body);
    return { schedule: (state.schedule = schedule) };
  });
  await onChange(page, "DELETE /maintenance/schedule", () => ({ schedule: (state.schedule = null) }));
  await page.goto("/maintenance");
  return state;
}

test("a schedule is set and removed", async ({ page }) => {
  const { bodies } = await open(page, null);
  await click(page, "Set a schedule");
  await page.getByLabel("Time of day").fill("2:30");
  for (const name of ["Sat", "Sun"]) await page.getByRole("checkbox", { name, exact: true }).uncheck();
  await submit(page, "Save");
  expect(bodies).toEqual([
    {
      time: "02:30",
      days: ["mon", "tue", "wed", "thu", "fri"],
      time_zone: "UTC",
      window_ms: 14_400_000,
      options: { hosts: [], rotate: false, with_drover: false, on_stuck: "fail" },
    },
  ]);
  await click(page, "Remove");
  await submit(page, "Remove the schedule");
  await expect(page.getByText("No runs are scheduled")).toBeVisible();
});

test("an edit keeps the options that the form lacks, and somebody else's change", async ({ page }) => {
  const cluster = await open(page, schedule);
  await click(page, "Change the schedule");
  await expect(page.getByRole("dialog")).toContainText("skip host4; time limit of 2 h");
  const options = { ...schedule.options, ignore_ceph: true, with_drover: true };
  cluster.schedule = { ...schedule, time: "05:00", options };
  await page.getByLabel("Window, minutes").fill("90");
  await submit(page, "Save");
  expect(cluster.bodies).toEqual([
    { time: "05:00", days: ["sun"], time_zone: "Europe/Berlin", window_ms: 5_400_000, options },
  ]);
});

for (const [opener, before, after, message] of [
  ["Set a schedule", null, schedule, "somebody has set a schedule"],
  ["Change the schedule", schedule, null, "somebody has removed the schedule"],
  ["Change the schedule", schedule, { ...schedule, time: "05:00" }, 'somebody has changed time to "05:00"'],
] as const) {
  test(`nothing is saved when ${message}`, async ({ page }) => {
    const cluster = await open(page, before);
    await click(page, opener);
    await page.getByLabel("Time of day").fill("04:00");
    cluster.schedule = after;
    await click(page, "Save");
    await expect(page.getByRole("dialog")).toContainText(message);
    expect(cluster.bodies).toEqual([]);
  });
}
