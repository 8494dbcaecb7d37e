// Maps the cluster's states to display tones, such as healthy, in progress or failed.

import type {
  Host,
  MemberRole,
  MigrationPhase,
  Operation,
  OperationState,
  StepState,
  Vm,
  VmState,
} from "../api/types";

export type Tone = "good" | "busy" | "warn" | "bad" | "off";

export interface State {
  tone: Tone;
  word: string;
}

const VM_TONES: Record<VmState, Tone> = {
  running: "good",
  starting: "busy",
  stopping: "busy",
  pending: "warn",
  paused: "warn",
  stopped: "off",
  failed: "bad",
  unknown: "bad",
  unspecified: "warn",
};

export const VM_STATES = (Object.keys(VM_TONES) as VmState[]).filter((state) => state !== "unspecified");

/** Reasons for which a guest may not work although its VM is running, and the word for each. */
const IMPAIRMENTS: Partial<Record<string, string>> = {
  vmm_unresponsive: "unresponsive",
  heard_by_witnesses: "unreachable",
  witnesses_missing: "unreachable",
  pool_lost: "storage lost",
  network_lost: "network lost",
};

export function impairment(vm: Pick<Vm, "state" | "reason">): string | undefined {
  return vm.state === "running" && vm.reason ? IMPAIRMENTS[vm.reason.code] : undefined;
}

export function vmState(
  vm: Pick<
    Vm,
    "state" | "migration" | "deleting" | "restoring" | "restoring_backup" | "restarting" | "reason"
  >,
): State {
  if (vm.deleting) return { tone: "busy", word: "being deleted" };
  if (vm.migration) return { tone: "busy", word: "migrating" };
  if (vm.restoring ?? vm.restoring_backup) return { tone: "busy", word: "being restored" };
  const word = impairment(vm);
  if (word) return { tone: "bad", word };
  const isStuck = vm.state === "paused" || vm.state === "unknown";
  if (vm.restarting && !isStuck) return { tone: "busy", word: "restarting" };
  return { tone: VM_TONES[vm.state], word: vm.state };
}

export function hostState(
  host: Pick<Host, "state" | "drain" | "cordon" | "quarantined_ms" | "problem" | "outage">,
): State {
  if (host.state === "down") return { tone: "bad", word: "down" };
  if (host.state === "unreachable") return { tone: "bad", word: "unreachable" };
  if (host.quarantined_ms !== null) return { tone: "warn", word: "quarantined" };
  switch (host.drain?.phase) {
    case "moving":
      return { tone: "busy", word: "draining" };
    case "returning":
      return { tone: "busy", word: "being restored" };
    case "empty":
      return { tone: "off", word: "in maintenance" };
    case "failed":
      return { tone: "warn", word: "drain failed" };
  }
  if (host.problem ?? host.outage) return { tone: "warn", word: "degraded" };
  if (host.cordon) return { tone: "off", word: "cordoned" };
  return { tone: "good", word: host.state };
}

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
