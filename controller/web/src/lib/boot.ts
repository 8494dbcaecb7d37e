// How a VM boots: the choices of the forms, and the request for what has changed.

import type { BootDevice, BootMode, Vm, VmChange } from "../api/types";

export const BOOT_MODES = [
  ["auto", "automatic: direct if possible, else the firmware that the disk or CD needs"],
  ["direct", "direct: Linux without firmware and without a screen"],
  ["uefi", "UEFI"],
  ["bios", "BIOS"],
] as const satisfies readonly (readonly [BootMode, string])[];

/** The devices of each boot order. */
const ORDERS = {
  "disk, cdrom": ["disk", "cdrom"],
  "cdrom, disk": ["cdrom", "disk"],
  disk: ["disk"],
} satisfies Record<string, BootDevice[]>;

export const BOOT_ORDERS = [
  ["disk, cdrom", "disks, then CD"],
  ["cdrom, disk", "CD, then disks"],
  ["disk", "disks only"],
] as const;

export const NEXT_BOOTS = [
  ["", "by the boot order"],
  ["cdrom", "CD first, this time only"],
  ["disk", "disks first, this time only"],
] as const;

export interface BootForm {
  mode: BootMode;
  order: keyof typeof ORDERS;
  once: BootDevice | "";
}

type BootSpec = Pick<Vm["spec"], "boot" | "boot_order" | "boot_once">;

export function bootFormOf(spec: BootSpec): BootForm {
  const order = BOOT_ORDERS.find(([devices]) => devices === spec.boot_order.join(", "));
  return { mode: spec.boot, order: order?.[0] ?? "disk, cdrom", once: spec.boot_once ?? "" };
}

/** Only what differs. A direct boot has no order, so the form's is left out. */
export function bootChangeOf(before: BootForm, form: BootForm): VmChange {
  const change: VmChange = {};
  if (form.mode !== before.mode) change.boot = form.mode;
  if (form.mode === "direct") return change;
  if (form.order !== before.order) change.boot_order = ORDERS[form.order];
  if (form.once !== before.once) change.boot_once = form.once || null;
  return change;
}
