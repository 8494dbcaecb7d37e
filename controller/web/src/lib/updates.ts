// Describes the updates that a host needs.

import type { HostUpdates } from "../api/types";
import { counted } from "./format";

/** Formats the pending updates: `12 packages, 2 Drover packages, reboot needed`. */
export function updatesText(updates: HostUpdates | null): string {
  if (!updates) return "unknown";
  const { packages, drover_packages, reboot_needed, ceph_restart_needed, problem } = updates;
  const own = drover_packages ?? 0;
  const parts =
    problem !== null || packages === null
      ? ["unknown"]
      : [packages > 0 && counted(packages, "package"), own > 0 && counted(own, "Drover package")];
  const all = [...parts, (reboot_needed || ceph_restart_needed) && "reboot needed"];
  return all.filter(Boolean).join(", ") || "none";
}
