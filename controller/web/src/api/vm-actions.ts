// Actions on one or several VMs.

import { withRetries } from "./client";
import { currentVm } from "./current";
import { prepare, type Prepared } from "./dry-run";
import { touch } from "./live";
import type { Role, Vm } from "./types";

export interface VmAction {
  verb: string;
  role: Role;
  /** Data loss warning for the confirmation dialog; null: no confirmation is needed. */
  loses: string | null;
  /** Why the action is unavailable in the VM's state; null if it is available. */
  obstacle: (vm: Vm) => string | null;
  requestOf: (vm: Vm) => Prepared<Vm>;
  /** Sends the request. The result completes a sentence that begins with the VM's name: `is starting`. */
  run: (vm: Vm) => Promise<string>;
}

export const POWER_OFF_LOSES = "The VM is powered off immediately; unwritten data is lost.";

interface Target {
  path: { vm: string };
}

/** Acts only on the VM that the user saw, and not on a later one with its name. */
function act(request: (target: Target) => Prepared<Vm>, done: string): Pick<VmAction, "requestOf" | "run"> {
  const requestOf = (vm: Vm) => request({ path: { vm: vm.name } });
  const run = async (vm: Vm) => {
    const { etag } = await withRetries((signal) => currentVm(vm, signal));
    const { left_behind: left } = await requestOf(vm).send({ ifMatch: etag });
    touch(`vm/${vm.name}`);
    return left ? done + staying("volumes", left.volumes) + staying("snapshots", left.snapshots) : done;
  };
  return { requestOf, run };
}

function staying(kind: string, names: string[]): string {
  return names.length > 0 ? `; these ${kind} stay: ${names.join(", ")}` : "";
}

export const isOff = (vm: Vm) => vm.state === "stopped" || (vm.state === "failed" && !vm.wanted_running);

/** Why the VM cannot be deleted or restored in place; null if it is not protected. */
export const protection = (vm: Vm) =>
  vm.spec.protected ? "The VM is protected; end its protection in its settings" : null;

export const start: VmAction = {
  verb: "Start",
  role: "vm-user",
  loses: null,
  obstacle: (vm) => (vm.wanted_running && vm.state !== "failed" ? `The VM is already ${vm.state}` : null),
  ...act((target) => prepare("POST", "/vms/{vm}/start", target), "is starting"),
};

export const shutdown: VmAction = {
  verb: "Shut down",
  role: "vm-user",
  loses: null,
  obstacle: (vm) =>
    vm.state === "running" ? null : `The VM is ${vm.state}; only running VMs can be shut down`,
  ...act((target) => prepare("POST", "/vms/{vm}/shutdown", target), "was asked to shut down"),
};

export const stop: VmAction = {
  verb: "Stop",
  role: "vm-user",
  loses: POWER_OFF_LOSES,
  obstacle: (vm) => (isOff(vm) ? `The VM is ${vm.state}` : null),
  ...act((target) => prepare("POST", "/vms/{vm}/stop", target), "is stopping"),
};

export const remove: VmAction = {
  verb: "Delete",
  role: "operator",
  loses:
    "The VM is stopped at once, and goes to the trash unless that is turned off. Its volumes and snapshots stay.",
  obstacle: (vm) => (vm.deleting ? "The VM is being deleted" : protection(vm)),
  ...act((target) => prepare("DELETE", "/vms/{vm}", target), "is being deleted"),
};
