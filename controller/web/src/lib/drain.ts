// Progress of a drain, or of the return of a host's VMs.

import type { DrainedVm, Host } from "../api/types";

export interface DrainProgress {
  /** VMs that the drain migrated, or whose guests have shut down. */
  gone: DrainedVm[];
  /** VMs whose guests were asked to shut down, and still run. */
  stopping: DrainedVm[];
  /** VMs that cannot be migrated. */
  stuck: DrainedVm[];
  /** Number of VMs still on the host. */
  left: number;
  total: number;
}

export function drainProgress(host: Pick<Host, "drain" | "vms">): DrainProgress {
  const at = (...steps: DrainedVm["step"][]) =>
    host.drain?.vms.filter(({ step }) => steps.includes(step)) ?? [];
  const gone = at("moved", "shut-down", "restarting");
  return {
    gone,
    stopping: at("shutting-down"),
    stuck: at("stuck"),
    left: host.vms,
    total: gone.length + host.vms,
  };
}

/** The sorted names of the VMs that have left the host. A restore drops them from the drain, so `known` has the earlier result. */
export function departedVms(known: readonly string[], host: Pick<Host, "drain" | "vms">): string[] {
  const earlier = host.drain === null || host.drain.phase === "returning" ? known : [];
  return [...new Set([...earlier, ...drainProgress(host).gone.map(({ vm }) => vm)])].toSorted();
}

/** The VMs that the drain has shut down, and that do not run again although it has ended. */
export function restartingVms({ drain }: Pick<Host, "drain">): DrainedVm[] {
  return drain?.vms.filter(({ restarting }) => restarting) ?? [];
}

/** Whether the host runs Ceph, and its drain does not ask Ceph. A reboot may then be unsafe. */
export function ignoresCeph({ ceph, drain }: Pick<Host, "ceph" | "drain">): boolean {
  return ceph !== null && drain?.ignore_ceph === true;
}

/** The maintenance steps shown to the user. */
export type Step = "plan" | "drain" | "reboot" | "restore";

export function stepOf(host: Pick<Host, "drain">): Step {
  switch (host.drain?.phase) {
    case "moving":
      return "drain";
    case "empty":
      return "reboot";
    case "returning":
      return "restore";
    default:
      return "plan";
  }
}
