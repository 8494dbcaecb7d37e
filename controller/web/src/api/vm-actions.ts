// Actions on one or several VMs.

import { change } from "./client";
import { touch } from "./live";
import type { Role, Vm } from "./types";

export interface VmAction {
  verb: string;
  role: Role;
  /** Data loss warning for the confirmation dialog; null: no confirmation is needed. */
  loses: string | null;
  /** Why the action is unavailable in the VM's state; null if it is available. */
  obstacle: (vm: Vm) => string | null;
  /** Sends the request. The result completes a sentence that begins with the VM's name: `is starting`. */
  run: (vm: string) => Promise<string>;
}

export const POWER_OFF_LOSES = "The VM is powered off immediately; unwritten data is lost.";

function act(send: (path: { vm: string }) => Promise<Vm>, done: string): VmAction["run"] {
  return async (vm) => {
    const { left_behind: left } = await send({ vm });
    touch(`vm/${vm}`);
    return left ? done + staying("volumes", left.volumes) + staying("snapshots", left.snapshots) : done;
  };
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
  run: act((path) => change("POST", "/vms/{vm}/start", { path }), "is starting"),
};

export const shutdown: VmAction = {
  verb: "Shut down",
  role: "vm-user",
  loses: null,
  obstacle: (vm) =>
    vm.state === "running" ? null : `The VM is ${vm.state}; only running VMs can be shut down`,
  run: act((path) => change("POST", "/vms/{vm}/shutdown", { path }), "was asked to shut down"),
};

export const stop: VmAction = {
  verb: "Stop",
  role: "vm-user",
  loses: POWER_OFF_LOSES,
  obstacle: (vm) => (isOff(vm) ? `The VM is ${vm.state}` : null),
  run: act((path) => change("POST", "/vms/{vm}/stop", { path }), "is stopping"),
};

export const remove: VmAction = {
  verb: "Delete",
  role: "operator",
  loses:
    "The VM is stopped at once, and goes to the trash unless that is turned off. Its volumes and snapshots stay.",
  obstacle: (vm) => (vm.deleting ? "The VM is being deleted" : protection(vm)),
  run: act((path) => change("DELETE", "/vms/{vm}", { path }), "is being deleted"),
};
