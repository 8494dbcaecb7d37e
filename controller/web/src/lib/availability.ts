// Restart policies and failover in words.

import type { Vm } from "../api/types";

export const RESTARTS = [
  ["auto", "automatic: highly available where that is safe, otherwise on its own host"],
  ["on-failure", "on failure, also on another host (highly available)"],
  ["never", "never; the VM keeps running without controllers"],
] as const;

/** What happens to the VM after a failure. */
export function availabilityOf({ spec, own_host_only }: Vm): string {
  if (spec.restart === "never") return "no automatic restart";
  return own_host_only ? "restarts on its own host" : "highly available";
}
