// Converts the options and the schedule of maintenance runs between forms, requests and text.

import type { MaintenanceOptions, MaintenanceSchedule, NewMaintenanceSchedule, OnStuck } from "../api/types";
import { span } from "./format";
import { timeOfDay } from "./time-of-day";
import { daysForm, daysOf } from "./weekdays";

const MINUTE_MS = 60_000;
/** The defaults of the REST interface. */
const WINDOW_MS_DEFAULT = 240 * MINUTE_MS;
const TIMEOUT_MS_DEFAULT = 60 * MINUTE_MS;

/** The options that the console can change. */
export interface OptionsForm {
  scope: "all" | "chosen";
  /** The chosen hosts, in the order of the run. */
  hosts: string[];
  rotate: boolean;
  withDrover: boolean;
  onStuck: OnStuck;
}

export interface ScheduleForm extends OptionsForm {
  time: string;
  days: string[];
  timeZone: string;
  windowMinutes: string;
}

/** Without `options`, the form has the defaults of the REST interface. */
export function optionsForm(options?: MaintenanceOptions): OptionsForm {
  return {
    scope: options?.hosts.length ? "chosen" : "all",
    hosts: options?.hosts ?? [],
    rotate: options?.rotate ?? false,
    withDrover: options?.with_drover ?? false,
    onStuck: options?.on_stuck ?? "fail",
  };
}

export function optionsOf({ scope, hosts, rotate, withDrover, onStuck }: OptionsForm) {
  return { hosts: scope === "all" ? [] : hosts, rotate, with_drover: withDrover, on_stuck: onStuck };
}

/** Why the form cannot be submitted. The cluster would take an empty choice for all hosts. */
export function optionsProblem({ scope, hosts }: OptionsForm): string | null {
  return scope === "chosen" && hosts.length === 0 ? "Choose at least one host" : null;
}

export function scheduleForm(schedule: MaintenanceSchedule | null): ScheduleForm {
  return {
    ...optionsForm(schedule?.options),
    time: schedule?.time ?? "03:00",
    days: daysForm(schedule?.days),
    timeZone: schedule?.time_zone ?? "UTC",
    windowMinutes: String((schedule?.window_ms ?? WINDOW_MS_DEFAULT) / MINUTE_MS),
  };
}

/** The form's values in one flat object, so that edits are compared field by field. */
export function scheduleFields(form: ScheduleForm) {
  return {
    time: timeOfDay(form.time),
    days: daysOf(form.days),
    time_zone: form.timeZone.trim(),
    window_ms: Math.round(Number(form.windowMinutes) * MINUTE_MS),
    ...optionsOf(form),
  };
}

/** The request that applies `changes` to `current`. It replaces the schedule, so it repeats the options that no form shows. */
export function scheduleRequest(
  current: MaintenanceSchedule | null,
  changes: Partial<ReturnType<typeof scheduleFields>>,
): NewMaintenanceSchedule {
  const fields = { ...scheduleFields(scheduleForm(current)), ...changes };
  const { time, days, time_zone, window_ms, ...shown } = fields;
  // Chosen hosts cannot be combined with a label.
  const options = { ...current?.options, ...shown, ...(shown.hosts.length > 0 && { label: null }) };
  return { time, days, time_zone, window_ms, options };
}

export function allHostsText(label: string | null): string {
  return label === null ? "all hosts" : `all hosts with the label ${label}`;
}

/** Describes the options that only `ctl` and REST can change, if they differ from the defaults. */
export function otherOptions({ skip, parallel, ignore_ceph, timeout_ms }: MaintenanceOptions): string[] {
  return [
    skip.length > 0 && `skip ${skip.join(", ")}`,
    parallel > 1 && `${parallel} hosts at a time`,
    ignore_ceph && "do not wait for Ceph",
    timeout_ms !== TIMEOUT_MS_DEFAULT && `time limit of ${span(timeout_ms)} for each step`,
  ].filter((text) => text !== false);
}

const ON_STUCK_TEXTS: Record<OnStuck, string | false> = {
  fail: false,
  wait: "retry VMs that cannot be migrated",
  stop: "shut down VMs that cannot be migrated",
};

/** Describes the hosts, and the options that differ from the defaults. */
export function optionsText(options: MaintenanceOptions): string {
  const parts = [
    options.hosts.join(", ") || allHostsText(options.label),
    options.rotate && "rotate",
    options.with_drover && "with Drover's packages",
    ON_STUCK_TEXTS[options.on_stuck],
    ...otherOptions(options),
  ];
  return parts.filter(Boolean).join("; ");
}
