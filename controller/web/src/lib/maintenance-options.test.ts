import { expect, test } from "vitest";

import type { MaintenanceSchedule } from "../api/types";
import {
  optionsForm,
  optionsOf,
  optionsProblem,
  optionsText,
  scheduleFields,
  scheduleForm,
  scheduleRequest,
} from "./maintenance-options";

const request = {
  time: "03:00",
  days: [],
  time_zone: "UTC",
  window_ms: 100_001,
  options: {
    hosts: [],
    label: "rack=a",
    skip: ["host4"],
    parallel: 2,
    on_stuck: "stop" as const,
    ignore_ceph: true,
    rotate: false,
    with_drover: false,
    timeout_ms: 7_200_000,
  },
};
const schedule: MaintenanceSchedule = { ...request, next_run_ms: null };

test("an edit keeps all other fields of the schedule", () => {
  expect(scheduleRequest(schedule, { time: "04:00" })).toEqual({ ...request, time: "04:00" });
});

test("chosen hosts replace the label", () => {
  const { options } = scheduleRequest(schedule, { hosts: ["host2"] });
  expect(options).toEqual({ ...request.options, hosts: ["host2"], label: null });
});

test("an empty choice of hosts is refused", () => {
  expect(optionsProblem(optionsForm())).toBeNull();
  expect(optionsProblem({ ...optionsForm(), scope: "chosen" })).toBe("Choose at least one host");
});

test("a return to all hosts ignores the chosen ones", () => {
  expect(optionsOf({ ...optionsForm(), hosts: ["host2"] }).hosts).toEqual([]);
});

test.each([
  [" 2:00 ", "02:00"],
  ["12:00", "12:00"],
])("the time '%s' is sent as %s", (time, sent) => {
  expect(scheduleFields({ ...scheduleForm(null), time }).time).toBe(sent);
});

test("the description names the options that no form shows", () => {
  expect(optionsText(schedule.options).split("; ")).toEqual([
    "all hosts with the label rack=a",
    "shut down VMs that cannot be migrated",
    "skip host4",
    "2 hosts at a time",
    "do not wait for Ceph",
    "time limit of 2 h for each step",
  ]);
});
