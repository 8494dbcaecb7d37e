// What a form says that is to change of a VM, as the request for it.

import type { Priority, RestartPolicy, Vm, VmChange } from "../api/types";
import { labelChange, listed } from "./labels";

/** Numbers and lists as text, as they are typed. */
export interface VmForm {
  vcpus: string;
  memoryMib: string;
  cpuProfile: string;
  /** What the guest may use of it. */
  targetMib: string;
  restart: RestartPolicy;
  priority: Priority;
  host: string;
  rules: string;
  labels: string;
}

export function formOf({ spec }: Pick<Vm, "spec">): VmForm {
  return {
    vcpus: String(spec.vcpus),
    memoryMib: String(spec.memory_mib),
    cpuProfile: spec.cpu_profile,
    targetMib: String(spec.memory_target_mib),
    restart: spec.restart,
    priority: spec.priority,
    host: spec.host ?? "",
    rules: spec.rules.join(", "),
    labels: spec.labels.join(", "),
  };
}

/** Only what differs, so that nobody's change meanwhile is undone. */
export function changeOf(vm: Pick<Vm, "spec">, form: VmForm): VmChange {
  const before = formOf(vm);
  const change: VmChange = {};
  if (form.vcpus !== before.vcpus) change.vcpus = Number(form.vcpus);
  if (form.memoryMib !== before.memoryMib) change.memory_mib = Number(form.memoryMib);
  if (form.cpuProfile !== before.cpuProfile) change.cpu_profile = form.cpuProfile;
  if (form.targetMib !== before.targetMib) change.memory_target_mib = Number(form.targetMib);
  if (form.restart !== before.restart) change.restart = form.restart;
  if (form.priority !== before.priority) change.priority = form.priority;
  if (form.host !== before.host) change.host = form.host === "" ? null : form.host;
  const rules = listed(form.rules);
  if (rules.join() !== vm.spec.rules.join()) change.rules = rules;
  const labels = labelChange(vm.spec.labels, listed(form.labels));
  if (Object.keys(labels).length > 0) change.labels = labels;
  return change;
}
