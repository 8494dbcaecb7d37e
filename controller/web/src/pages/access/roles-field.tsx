// Form field for the roles of a user or token. Each role is cluster-wide or limited to VMs with a label.

import type { RoleBinding } from "../../api/types";
import { ROLE_MEANINGS, ROLES } from "../../lib/roles";
import { Choice } from "../../parts/forms/field";
import { LabelField } from "../../parts/forms/labels-field";
import { ListField } from "../../parts/forms/list-field";

const CHOICES = ROLES.map((role) => [role, `${role}: ${ROLE_MEANINGS[role]}`] as const);

export interface RolesFieldProps {
  roles: readonly RoleBinding[];
  setRoles: (roles: RoleBinding[]) => void;
  /** Text shown when the list of roles is empty. */
  none: string;
}

export function RolesField({ roles, setRoles, none }: RolesFieldProps) {
  return (
    <ListField<RoleBinding>
      label="Roles"
      noun="role"
      none={none}
      value={roles}
      onValue={setRoles}
      blank={{ role: "viewer", vms: null }}
      nameOf={({ role }) => role}
    >
      {(binding, update) => (
        <>
          <Choice label="Role" value={binding.role} onValue={(role) => update({ role })} options={CHOICES} />
          <LabelField
            label="Limit to VM label"
            placeholder="all VMs"
            value={binding.vms ?? ""}
            onValue={(label) => update({ vms: label.trim() || null })}
          />
        </>
      )}
    </ListField>
  );
}

export function rolesInWords(roles: readonly RoleBinding[]): string {
  return roles.map(({ role, vms }) => (vms ? `${role} for ${vms}` : role)).join(", ");
}
