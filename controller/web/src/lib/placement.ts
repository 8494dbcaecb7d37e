// Where a VM is.

import type { Vm } from "../api/types";

export function hasNoRun({ state }: Vm): boolean {
  return state === "stopped" || state === "pending" || state === "failed";
}

/** The host on which the VM has a run. `placement.host` keeps the last host after the run has ended. */
export function currentHostOf(vm: Vm): string | null {
  return hasNoRun(vm) ? null : vm.placement.host;
}
