// Boot settings: the form's choices, and the request for the changed fields.

import type { BootDevice, BootMode, Vm, VmChange } from "../api/types";

export const BOOT_MODES = [
  ["auto", "automatic: direct if possible, else the firmware that the disk or CD needs"],
  ["direct", "direct: Linux without firmware and without a screen"],
  ["uefi", "UEFI"],
  ["bios", "BIOS"],
] as const satisfies readonly (readonly [BootMode, string])[];

const DEVICE_NAMES: Record<BootDevice, string> = { disk: "disks", cdrom: "CD", network: "network" };

/** The usual boot orders. The API accepts others too. */
const ORDERS: BootDevice[][] = [
  ["disk", "cdrom"],
  ["cdrom", "disk"],
  ["disk"],
  ["disk", "network"],
  ["network", "disk"],
];

export const NEXT_BOOTS = [
  ["", "by the boot order"],
  ["cdrom", "CD first, this time only"],
  ["disk", "disks first, this time only"],
  ["network", "network first, this time only"],
] as const;

export interface BootForm {
  mode: BootMode;
  /** The devices, separated by ", ". */
  order: string;
  once: BootDevice | "";
  /** The boot disk's volume; empty if the VM has none. */
  disk: string;
}

type BootSpec = Pick<Vm["spec"], "boot" | "boot_order" | "boot_once" | "boot_disk">;

export function orderInWords(devices: BootDevice[]): string {
  const names = devices.map((device) => DEVICE_NAMES[device]).join(", then ");
  return devices.length === 1 ? `${names} only` : names;
}

/** The choices for `BootForm.order`, which include the current order. */
export function bootOrders(current: BootDevice[]): [string, string][] {
  const orders = [...ORDERS, current];
  return [...new Map(orders.map((devices) => [devices.join(", "), orderInWords(devices)]))];
}

export function bootFormOf(spec: BootSpec): BootForm {
  return {
    mode: spec.boot,
    order: spec.boot_order.join(", "),
    once: spec.boot_once ?? "",
    disk: spec.boot_disk ?? "",
  };
}

/** The changed boot settings. Omits the boot order for a direct boot, which has none. */
export function bootChangeOf(before: BootForm, form: BootForm): VmChange {
  const change: VmChange = {};
  if (form.mode !== before.mode) change.boot = form.mode;
  if (form.disk !== before.disk) change.boot_disk = form.disk;
  if (form.mode === "direct") return change;
  if (form.order !== before.order) change.boot_order = form.order.split(", ") as BootDevice[];
  if (form.once !== before.once) change.boot_once = form.once || null;
  return change;
}
