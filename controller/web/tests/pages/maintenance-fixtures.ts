// Maintenance runs, their schedule, and hosts' updates for the mocked API.

import type {
  HostUpdates,
  MaintenanceHost,
  MaintenanceOptions,
  MaintenanceRun,
  MaintenanceSchedule,
} from "../../src/api/types";

const now = Date.now();
const DAY_MS = 86_400_000;

export function updates(changes: Partial<HostUpdates> = {}): HostUpdates {
  return {
    packages: 0,
    drover_packages: 0,
    reboot_needed: false,
    ceph_restart_needed: false,
    kernel: "6.1.0-28-amd64",
    problem: null,
    ...changes,
  };
}

export const runOptions: MaintenanceOptions = {
  hosts: [],
  label: null,
  skip: [],
  parallel: 1,
  on_stuck: "fail",
  ignore_ceph: false,
  rotate: false,
  with_drover: false,
  timeout_ms: 3_600_000,
};

export function runHost(host: string, changes: Partial<MaintenanceHost> = {}): MaintenanceHost {
  return {
    host,
    step: "ready",
    step_since_ms: now - 60_000,
    waits_for: null,
    failure: null,
    output: null,
    began_ms: null,
    rebooted: false,
    packages: 0,
    old_kernel: null,
    new_kernel: null,
    summary: `${host} waits for its turn`,
    ...changes,
  };
}

const rebootedHost = runHost("host1", {
  step: "done",
  began_ms: now - 900_000,
  rebooted: true,
  packages: 12,
  summary: "host1 is done: 12 packages updated, rebooted into kernel 6.1.0-29-amd64",
});

export const runningRun: MaintenanceRun = {
  number: 7,
  state: "running",
  exec: false,
  options: runOptions,
  requested_by: "user/ada",
  started_ms: now - 1_000_000,
  ended_ms: null,
  window_end_ms: null,
  reason: null,
  remedy: null,
  hosts: [runHost("host1"), runHost("host2")],
  unpatched_controllers: [],
  summary: "maintenance run 7 is in progress: 0 of 2 hosts maintained, 0 rebooted",
};

const failure = { code: "update_failed", message: "the installation of the updates has failed" };

export const pausedRun: MaintenanceRun = {
  ...runningRun,
  state: "paused",
  reason: { ...failure, message: `host3: ${failure.message}` },
  remedy:
    "remove the cause, and continue with `ctl maintenance resume`; add `--skip host3` to go on without host3, which takes VMs again after `ctl host restore host3`; `ctl maintenance abort` ends the run",
  hosts: [
    rebootedHost,
    runHost("host3", {
      step: "updating",
      began_ms: now - 500_000,
      failure,
      output:
        "Unpacking <b>linux-image-6.1.0-29-amd64</b> ...\ndpkg: error processing archive /var/cache/apt/archives/linux-image-6.1.0-29-amd64_6.1.123-1_amd64.deb (--unpack):\n No space left on device",
      summary: `host3: ${failure.message}`,
    }),
    runHost("host2"),
  ],
  unpatched_controllers: ["c3"],
  summary:
    "maintenance run 7 is paused: 1 of 3 hosts maintained, 1 rebooted; controllers not patched (no agent): c3",
};

export const earlierRun: MaintenanceRun = {
  ...runningRun,
  number: 6,
  state: "done",
  requested_by: "schedule",
  started_ms: now - 5 * DAY_MS,
  ended_ms: now - 5 * DAY_MS + 1_500_000,
  hosts: [rebootedHost, runHost("host2", { step: "up-to-date", summary: "host2 is up to date" })],
  summary: "maintenance run 6 is done: 1 of 2 hosts maintained, 1 rebooted, 1 already up to date",
};

export const schedule: MaintenanceSchedule = {
  time: "03:00",
  days: ["sun"],
  time_zone: "Europe/Berlin",
  window_ms: 14_400_000,
  options: { ...runOptions, label: "rack=a", skip: ["host4"], timeout_ms: 7_200_000 },
  next_run_ms: now + 2 * DAY_MS,
};
