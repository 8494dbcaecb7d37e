// Roles of a user or token: each for everything, or for the VMs with a label.

import type { RoleBinding } from "../../api/types";
import { type Role, ROLE_MEANINGS, ROLES } from "../../lib/roles";
import { Button } from "../../parts/button";
import { Choice, TextField } from "../../parts/field";

const CHOICES: readonly (readonly [Role, string])[] = ROLES.map((role) => [
  role,
  `${role}: ${ROLE_MEANINGS[role]}`,
]);

/** A role as it is sent: answers have any text there, requests only known roles. */
export type ChosenRole = RoleBinding & { role: Role };

export function chosenRole({ role, vms }: RoleBinding): ChosenRole {
  return { role: ROLES.find((known) => known === role) ?? "viewer", vms };
}

export interface RolesFieldProps {
  roles: readonly ChosenRole[];
  setRoles: (roles: ChosenRole[]) => void;
  /** What it means that there is none. */
  none: string;
}

export function RolesField({ roles, setRoles, none }: RolesFieldProps) {
  const replace = (index: number, changes: Partial<ChosenRole>) =>
    setRoles(roles.map((each, at) => (at === index ? { ...each, ...changes } : each)));
  return (
    <fieldset class="roles">
      <legend>Roles</legend>
      {roles.length === 0 && <p class="muted">{none}</p>}
      {roles.map(({ role, vms }, index) => (
        <div key={index} class="role">
          <Choice
            label="Role"
            value={role}
            onValue={(chosen) => replace(index, { role: chosen })}
            options={CHOICES}
          />
          <TextField
            label="Limit to VM label"
            placeholder="all VMs"
            value={vms ?? ""}
            onValue={(label) => replace(index, { vms: label.trim() || null })}
          />
          <Button
            look="quiet"
            icon="close"
            label={`Remove the role ${role}`}
            onClick={() => setRoles(roles.filter((_, at) => at !== index))}
          >
            {null}
          </Button>
        </div>
      ))}
      <Button little icon="plus" onClick={() => setRoles([...roles, { role: "viewer", vms: null }])}>
        Add a role
      </Button>
    </fieldset>
  );
}

export function rolesInWords(roles: readonly RoleBinding[]): string {
  return roles.map(({ role, vms }) => (vms ? `${role} for ${vms}` : role)).join(", ");
}
