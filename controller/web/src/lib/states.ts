// Maps the cluster's states to display tones, such as healthy, in progress or failed. VMs and hosts bring their own `status`.

import type { MemberRole, MigrationPhase, Operation, OperationState, StepState, VmState } from "../api/types";

export type Tone = "good" | "busy" | "warn" | "bad" | "off";

export interface State {
  tone: Tone;
  word: string;
}

export const VM_STATES = [
  "running",
  "starting",
  "stopping",
  "pending",
  "paused",
  "stopped",
  "failed",
  "unknown",
] as const satisfies VmState[];

export function hasEnded(phase: MigrationPhase): boolean {
  return phase === "done" || phase === "aborted";
}

export function migrationState(phase: MigrationPhase): State {
  if (phase === "done") return { tone: "good", word: phase };
  if (phase === "aborted") return { tone: "warn", word: phase };
  return { tone: "busy", word: phase };
}

export const OPERATION_TONES: Record<OperationState, Tone> = {
  running: "busy",
  undoing: "busy",
  succeeded: "good",
  failed: "bad",
  cancelled: "off",
  unspecified: "warn",
};

export const STEP_TONES: Record<StepState, Tone> = {
  pending: "off",
  running: "busy",
  done: "good",
  failed: "bad",
  undoing: "busy",
  undone: "off",
  unspecified: "warn",
};

export function isActive({ state }: Pick<Operation, "state">): boolean {
  return state === "running" || state === "undoing";
}

export function memberState(role: MemberRole): State {
  if (role === "leader" || role === "follower") return { tone: "good", word: role };
  return { tone: role === "unreachable" ? "bad" : "busy", word: role };
}
