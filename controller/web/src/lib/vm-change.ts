// Converts the VM settings form into a change request.

import type { PlacementRule, Priority, RestartPolicy, Vm, VmChange } from "../api/types";
import { labelChange, listed } from "./labels";
import { policyChange, type PolicyForm, policyForm } from "./migration-policy";

/** Values of the VM settings form. Numbers and SSH keys are kept as typed text. */
export interface VmForm {
  vcpus: string;
  /** Maximum number of vCPUs; empty disables vCPU hot-plug. */
  maxVcpus: string;
  memoryMib: string;
  cpuProfile: string;
  /** The balloon target: memory that the guest may use, in MiB. */
  targetMib: string;
  restart: RestartPolicy;
  priority: Priority;
  autostart: boolean;
  guestAgent: boolean;
  protected: boolean;
  migrationPolicy: PolicyForm;
  host: string;
  rules: PlacementRule[];
  labels: string[];
  kernel: string;
  initrd: string;
  cmdline: string;
  hasSeedDisk: boolean;
  hostname: string;
  sshKeys: string;
  /** New user data. Responses omit the current data, so empty text keeps it; null removes it. */
  userData: string | null;
  /** New network configuration. Empty text keeps the current configuration; null removes it. */
  networkConfig: string | null;
}

type CloudInitChange = NonNullable<VmChange["cloud_init"]>;

export function formOf({ spec }: Pick<Vm, "spec">): VmForm {
  return {
    vcpus: String(spec.vcpus),
    maxVcpus: String(spec.max_vcpus ?? ""),
    memoryMib: String(spec.memory_mib),
    cpuProfile: spec.cpu_profile,
    targetMib: String(spec.memory_target_mib),
    restart: spec.restart,
    priority: spec.priority,
    autostart: spec.autostart,
    guestAgent: spec.guest_agent,
    protected: spec.protected,
    migrationPolicy: policyForm(spec.migration_policy),
    host: spec.host ?? "",
    rules: spec.placement_rules,
    labels: spec.labels,
    kernel: spec.kernel ?? "",
    initrd: spec.initrd ?? "",
    cmdline: spec.cmdline,
    hasSeedDisk: spec.cloud_init !== null,
    hostname: spec.cloud_init?.hostname ?? "",
    sshKeys: spec.cloud_init?.ssh_keys.join("\n") ?? "",
    userData: "",
    networkConfig: "",
  };
}

/** Returns only the changed fields, so that concurrent changes are not overwritten. */
export function changeOf(vm: Pick<Vm, "spec">, form: VmForm): VmChange {
  const before = formOf(vm);
  const change: VmChange = policyChange(vm.spec.migration_policy, form.migrationPolicy);
  if (form.vcpus !== before.vcpus) change.vcpus = Number(form.vcpus);
  if (form.maxVcpus !== before.maxVcpus) change.max_vcpus = Number(form.maxVcpus) || null;
  if (form.memoryMib !== before.memoryMib) change.memory_mib = Number(form.memoryMib);
  if (form.cpuProfile !== before.cpuProfile) change.cpu_profile = form.cpuProfile;
  if (form.targetMib !== before.targetMib) change.memory_target_mib = Number(form.targetMib);
  if (form.restart !== before.restart) change.restart = form.restart;
  if (form.autostart !== before.autostart) change.autostart = form.autostart;
  if (form.guestAgent !== before.guestAgent) change.guest_agent = form.guestAgent;
  if (form.protected !== before.protected) change.protected = form.protected;
  if (form.priority !== before.priority) change.priority = form.priority;
  for (const key of ["host", "kernel", "initrd", "cmdline"] as const) {
    if (form[key] !== before[key]) change[key] = form[key].trim() || null;
  }
  if (JSON.stringify(form.rules) !== JSON.stringify(before.rules)) {
    change.placement_rules = form.rules.map((rule) => ({ ...rule, name: rule.name.trim() }));
  }
  const labels = labelChange(vm.spec.labels, form.labels);
  if (Object.keys(labels).length > 0) change.labels = labels;
  const cloudInit = cloudInitChange(before, form);
  if (form.hasSeedDisk !== before.hasSeedDisk || (form.hasSeedDisk && Object.keys(cloudInit).length > 0)) {
    change.cloud_init = form.hasSeedDisk ? cloudInit : null;
  }
  return change;
}

function cloudInitChange(before: VmForm, form: VmForm): CloudInitChange {
  const change: CloudInitChange = {};
  if (form.hostname !== before.hostname) change.hostname = form.hostname.trim() || null;
  const keys = listed(form.sshKeys, "\n");
  if (keys.join("\n") !== listed(before.sshKeys, "\n").join("\n"))
    change.ssh_keys = keys.length > 0 ? keys : null;
  if (form.userData?.trim() !== "") change.user_data = form.userData;
  if (form.networkConfig?.trim() !== "") change.network_config = form.networkConfig;
  return change;
}
