// Role checks for display only. The cluster enforces the permissions.

import type { Role, RoleBinding } from "../api/types";

/** Each role includes the permissions of the roles before it. */
export const ROLE_MEANINGS: Record<Role, string> = {
  viewer: "reads everything except secrets, users and the audit log",
  "vm-user": "starts, stops and uses VMs, their consoles and snapshots",
  operator: "creates, changes, migrates and deletes VMs, volumes and networks; drains hosts",
  admin: "full access, including users and certificates",
};

export const ROLES = Object.keys(ROLE_MEANINGS) as Role[];

function rank(role: Role): number {
  return ROLES.indexOf(role);
}

/** Why `bindings` do not grant `role` for a VM with `labels`; null if they do. */
export function obstacle(
  bindings: readonly RoleBinding[],
  role: Role,
  labels?: readonly string[],
): string | null {
  const enough = bindings.filter((binding) => rank(binding.role) >= rank(role));
  if (enough.some(({ vms }) => !vms || labels?.includes(vms))) return null;
  if (enough.length > 0) {
    const scopes = enough.map(({ vms }) => vms).join(", ");
    return `Your role ${role} applies only to VMs with the label ${scopes}`;
  }
  const highest = bindings.reduce((best, binding) => Math.max(best, rank(binding.role)), -1);
  const own = ROLES[highest];
  return own
    ? `Requires the role ${role}; your role is ${own}`
    : `Requires the role ${role}; you have no role`;
}
