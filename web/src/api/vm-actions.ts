// What can be done with a VM, for one or for many.

import { change } from "./client";
import { touch } from "./live";
import type { Role, Vm } from "./types";

export interface VmAction {
  verb: string;
  role: Role;
  /** What is lost, as a question names it; null: nothing, so nobody is asked. */
  loses: string | null;
  /** Why it makes no sense for a VM in its state. */
  obstacle: (vm: Vm) => string | null;
  run: (vm: string) => Promise<unknown>;
  /** What is then so: `web is starting`. */
  done: string;
}

function act(send: (path: { vm: string }) => Promise<unknown>): (vm: string) => Promise<unknown> {
  return async (vm) => {
    const answer = await send({ vm });
    touch(`vm/${vm}`);
    return answer;
  };
}

const isOff = (vm: Vm) => vm.state === "stopped" || (vm.state === "failed" && !vm.wanted_running);

export const start: VmAction = {
  verb: "Start",
  role: "vm-user",
  loses: null,
  obstacle: (vm) => (vm.wanted_running && vm.state !== "failed" ? `It is ${vm.state} already` : null),
  run: act((path) => change("POST", "/vms/{vm}/start", { path })),
  done: "is starting",
};

export const shutdown: VmAction = {
  verb: "Shut down",
  role: "vm-user",
  loses: null,
  obstacle: (vm) => (vm.state === "running" ? null : `It is ${vm.state}, so there is no guest to ask`),
  run: act((path) => change("POST", "/vms/{vm}/shutdown", { path })),
  done: "was asked to shut down",
};

export const stop: VmAction = {
  verb: "Stop",
  role: "vm-user",
  loses:
    "The guest is cut off at once, as by pulling its plug: what it has not written to its disks is lost.",
  obstacle: (vm) => (isOff(vm) ? `It is ${vm.state}` : null),
  run: act((path) => change("POST", "/vms/{vm}/stop", { path })),
  done: "is stopping",
};

export const remove: VmAction = {
  verb: "Delete",
  role: "operator",
  loses: "The VM is stopped at once, and its settings are lost for good. Its volumes and snapshots stay.",
  obstacle: (vm) => (vm.deleting ? "It is being deleted" : null),
  run: act((path) => change("DELETE", "/vms/{vm}", { path })),
  done: "is being deleted",
};
