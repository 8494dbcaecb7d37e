// The state of a maintenance run and of its hosts.

import type { MaintenanceHost, MaintenanceRun, MaintenanceState, MaintenanceStep } from "../api/types";
import type { State, Tone } from "./states";

export const RUN_TONES: Record<MaintenanceState, Tone> = {
  running: "busy",
  paused: "warn",
  done: "good",
  aborted: "off",
  expired: "warn",
  unspecified: "warn",
};

/** The tones of the steps after which the run has nothing more to do with a host. */
const FINAL_TONES: Partial<Record<MaintenanceStep, Tone>> = {
  done: "good",
  "up-to-date": "good",
  skipped: "off",
};

type Progress = Pick<MaintenanceHost, "step" | "failure">;

export function isUnfinished({ state }: Pick<MaintenanceRun, "state">): boolean {
  return state === "running" || state === "paused";
}

/** Whether the host's current step has failed. A skipped host keeps its failure, but no longer holds the run up. */
export function hasFailed({ step, failure }: Progress): boolean {
  return failure !== null && !(step in FINAL_TONES);
}

export function stepState(entry: Progress, run: Pick<MaintenanceRun, "state">): State {
  const { step } = entry;
  const word = step.replaceAll("-", " ");
  if (hasFailed(entry)) return { tone: "bad", word };
  const isIdle = step === "queued" || step === "ready" || !isUnfinished(run);
  return { tone: FINAL_TONES[step] ?? (isIdle ? "off" : "busy"), word };
}
