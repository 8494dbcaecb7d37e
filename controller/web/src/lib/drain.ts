// How far a drain is, or the return of a host's VMs.

import type { DrainedVm, Host } from "../api/types";

export interface DrainProgress {
  /** Moved, or shut down for it. */
  gone: DrainedVm[];
  /** Cannot be moved. */
  stuck: DrainedVm[];
  /** Still there. */
  left: number;
  total: number;
}

export function drainProgress(host: Pick<Host, "drain" | "vms">): DrainProgress {
  const named = host.drain?.vms ?? [];
  const gone = named.filter(({ to, stopped }) => to !== null || stopped);
  const stuck = named.filter(({ to, stopped, reason }) => to === null && !stopped && reason !== null);
  return { gone, stuck, left: host.vms, total: gone.length + host.vms };
}

/** Steps of a maintenance, as people think of them. */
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
