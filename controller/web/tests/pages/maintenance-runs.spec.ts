// Starts, follows and controls maintenance runs.

import { expect, type Page, test } from "@playwright/test";

import type { MaintenanceRun } from "../../src/api/types";
import { admin, type Answers, drainedHost, serve, viewer } from "./fixtures";
import { earlierRun, pausedRun, runHost, runningRun } from "./maintenance-fixtures";
import { click, onChange, recordChanges, refuse, submit } from "./steps";

/** Opens the page of a cluster whose newest run is `run`. The test may replace that run in the result. */
async function open(page: Page, run: MaintenanceRun, answers: Answers = {}) {
  const state = { run, bodies: [] as unknown[] };
  await serve(page, admin, {
    "/maintenance/runs": () => ({ items: [state.run], next_page: null }),
    "/maintenance/runs/7": () => state.run,
    ...answers,
  });
  await page.goto("/maintenance");
  const on = (request: string, next: MaintenanceRun) =>
    onChange(page, request, (body) => {
      state.bodies.push(body);
      return (state.run = next);
    });
  return Object.assign(state, { on });
}

const panel = (page: Page) => page.getByRole("region", { name: "Run 7" });
const button = (page: Page, name: string) => page.getByRole("button", { name, exact: true });

test("a run starts with the defaults, after the dialog has shown the pending updates", async ({ page }) => {
  const cluster = await open(page, earlierRun);
  await cluster.on("POST /maintenance/runs", runningRun);
  await click(page, "Update all hosts");
  const dialog = page.getByRole("dialog");
  await expect(dialog).toContainText("One host at a time is drained");
  await expect(dialog).toContainText("host2: 12 packages, reboot needed");
  await expect(dialog).toContainText("host4 (down): unknown");
  await submit(page, "Start the run");
  expect(cluster.bodies).toEqual([{ hosts: [], rotate: false, with_drover: false, on_stuck: "fail" }]);
  await expect(panel(page)).toContainText("run 7 is in progress");
  await expect(button(page, "Update all hosts")).toBeDisabled();
});

test("a run starts with chosen hosts and options", async ({ page }) => {
  const cluster = await open(page, earlierRun);
  await cluster.on("POST /maintenance/runs", runningRun);
  await refuse(page, "POST /maintenance/runs", "host_down", 1);
  await click(page, "Update all hosts");
  await page.getByRole("combobox", { name: "Hosts" }).selectOption("chosen");
  await expect(button(page, "Start the run")).toBeDisabled();
  for (const name of ["host2", "host1", "Rotate", "Drover's packages"]) {
    await page.getByRole("checkbox", { name }).check();
  }
  await page.getByLabel("If a VM cannot be migrated").selectOption("stop");
  await click(page, "Start the run");
  await expect(page.getByRole("dialog").getByRole("alert")).toContainText("host_down");
  await submit(page, "Start the run");
  expect(cluster.bodies).toEqual([
    { hosts: ["host2", "host1"], rotate: true, with_drover: true, on_stuck: "stop" },
  ]);
});

test("a run is followed without events, until it is among the earlier runs", async ({ page }) => {
  const reason = (message: string) => ({ code: "busy", message });
  const draining = drainedHost("host1", {
    phase: "moving",
    waits: [reason("<b>web</b> waits for its backup")],
    ceph_obstacle: reason("osd.2 is down"),
    vms: [
      {
        vm: "db",
        step: "stuck",
        to: null,
        stopped: false,
        restarting: false,
        reason: reason("no host fits"),
      },
    ],
  });
  const cluster = await open(page, runningRun, { "/hosts": { items: [draining], next_page: null } });
  await expect(panel(page)).toContainText("host1 waits for its turn");
  await expect(panel(page)).not.toContainText("osd.2");

  const waits_for = reason("a controller is down");
  const hosts = [
    runHost("host1", { step: "draining", summary: "host1 is being drained" }),
    runHost("host2", { waits_for, summary: `host2: ${waits_for.message}` }),
  ];
  cluster.run = { ...runningRun, hosts };
  await expect(panel(page)).toContainText("<b>web</b> waits for its backup");
  await expect(panel(page)).toContainText("db cannot be migrated: no host fits");
  await expect(panel(page)).toContainText("osd.2 is down");
  await expect(panel(page)).toContainText("host2: a controller is down busy");

  cluster.run = { ...earlierRun, number: 7 };
  await expect(button(page, "Hosts of run 7")).toBeVisible();
  await expect(panel(page)).toHaveCount(0);
});

test("a paused run shows its reason, remedy, output and unpatched controllers", async ({ page }) => {
  await open(page, pausedRun);
  await expect(panel(page).locator(".notice")).toContainText("host3: the installation of the updates");
  await expect(panel(page)).toContainText(
    "continue with “Resume” on the page “Maintenance”; use “Resume and skip”",
  );
  await expect(panel(page).getByRole("figure", { name: "Last output of host3" })).toContainText(
    "Unpacking <b>linux-image",
  );
  await expect(panel(page)).toContainText("Controllers whose machines have no agent: c3");
});

test("a run is paused and resumed", async ({ page }) => {
  const cluster = await open(page, runningRun);
  await cluster.on("POST /maintenance/pause", { ...runningRun, state: "paused" });
  await cluster.on("POST /maintenance/resume", runningRun);
  await click(page, "Pause");
  await expect(button(page, "Resume")).toBeVisible();
  await expect(page.getByRole("button", { name: "skip" })).toHaveCount(0);
  await click(page, "Resume");
  await expect(button(page, "Pause")).toBeVisible();
  expect(cluster.bodies.at(-1)).toEqual({ skip: [] });
});

test("only the failed hosts that the confirmation names are skipped", async ({ page }) => {
  const cluster = await open(page, pausedRun);
  await cluster.on("POST /maintenance/resume", runningRun);
  await click(page, "Resume and skip host3");
  await expect(page.getByRole("dialog", { name: "Skip host3?" })).toContainText("stays cordoned");
  const later = runHost("host5", { step: "downloading", failure: pausedRun.reason });
  cluster.run = { ...pausedRun, hosts: [...pausedRun.hosts, later] };
  await expect(page.getByText("Resume and skip 2 hosts")).toBeAttached();
  await submit(page, "Skip and resume");
  expect(cluster.bodies).toEqual([{ skip: ["host3"] }]);
});

test("an abort prompts for confirmation", async ({ page }) => {
  const cluster = await open(page, pausedRun);
  await cluster.on("POST /maintenance/abort", { ...pausedRun, state: "aborted" });
  const changes = recordChanges(page);
  await click(page, "Abort");
  await expect(page.getByRole("dialog")).toContainText("A host that the run has drained stays cordoned");
  await submit(page, "Let it continue");
  expect(changes).toEqual([]);
  await click(page, "Abort");
  await submit(page, "Abort the run");
  await expect(page.getByRole("region", { name: "Earlier runs" })).toContainText("aborted");
});

test("the abort dialog closes when another run replaces its run", async ({ page }) => {
  const next = { ...runningRun, number: 8 };
  const cluster = await open(page, pausedRun, { "/maintenance/runs/8": next });
  await click(page, "Abort");
  await expect(page.getByRole("dialog")).toBeVisible();
  cluster.run = next;
  await expect(page.getByRole("button", { name: "Pause" })).toBeVisible();
  await expect(page.getByRole("dialog")).toHaveCount(0);
});

test("a run with a command can be aborted, but not resumed", async ({ page }) => {
  await open(page, { ...pausedRun, exec: true });
  await expect(button(page, "Resume")).toBeDisabled();
  await expect(button(page, "Resume and skip host3")).toBeDisabled();
  await expect(button(page, "Abort")).toBeEnabled();
});

test("an earlier run shows whether each host has rebooted", async ({ page }) => {
  await open(page, earlierRun);
  await click(page, "Hosts of run 6");
  const row = (name: string) => page.getByRole("dialog").getByRole("row", { name });
  await expect(row("host1").getByText("rebooted", { exact: true })).toBeVisible();
  await expect(row("host2").getByText("not rebooted")).toBeVisible();
});

test("a viewer sees the run and the schedule, and can change nothing", async ({ page }) => {
  await serve(page, viewer);
  await page.goto("/maintenance");
  await expect(panel(page)).toContainText("No space left on device");
  await expect(page.getByText("sun at 03:00 (Europe/Berlin)")).toBeVisible();
  await expect(button(page, "Abort")).toBeDisabled();
  await expect(page.getByRole("main").getByRole("button", { disabled: false })).toHaveText(["Hosts"]);
});

test("a host that a run is updating is not called safe to reboot", async ({ page }) => {
  const drained = drainedHost("host3");
  const host = { ...drained, cordon: { ...drained.cordon, requested_by: "leader" } };
  await open(page, runningRun, { [`/hosts/${host.name}`]: host });
  await page.goto(`/maintenance/${host.name}`);
  await expect(page.getByRole("main")).toContainText("Maintenance run 7 is updating");
  await expect(page.getByRole("main")).not.toContainText("safe to reboot");
});

test("a team does not get the page", async ({ page }) => {
  await serve(page, { ...viewer, roles: [{ role: "operator", vms: "team=web" }] });
  await page.goto("/maintenance");
  await expect(page.getByRole("heading", { name: "Page not found" })).toBeVisible();
  await expect(page.getByRole("link", { name: "Maintenance" })).toHaveCount(0);
});
