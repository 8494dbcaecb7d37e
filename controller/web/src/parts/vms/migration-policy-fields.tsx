import type { PolicyForm } from "../../lib/migration-policy";
import { Choice, TextField } from "../forms/field";

export interface MigrationPolicyFieldsProps {
  value: PolicyForm;
  onValue: (value: PolicyForm) => void;
  /** Placeholder for empty fields, such as "default". */
  inherited: string;
}

/** Migration policy fields, shared by the forms for the cluster, a VM and a single migration. */
export function MigrationPolicyFields({ value, onValue, inherited }: MigrationPolicyFieldsProps) {
  const number = (name: Exclude<keyof PolicyForm, "postcopy">) => ({
    type: "number" as const,
    placeholder: inherited,
    value: value[name],
    onValue: (text: string) => onValue({ ...value, [name]: text }),
  });
  return (
    <>
      <TextField label="Maximum blackout, ms" min={1} {...number("maxDowntimeMs")} />
      <TextField
        label="Maximum vCPU throttle, %"
        hint="0: never. By default only drains and evacuations throttle"
        min={0}
        max={99}
        {...number("throttlePercent")}
      />
      <TextField label="Bandwidth limit, MiB/s" hint="0: no limit" min={0} {...number("bandwidthMibS")} />
      <Choice<PolicyForm["postcopy"]>
        label="Post-copy"
        hint="If a migration does not converge, the guest runs on the target before all its memory has arrived. If a host fails in that time, or the network for 15 minutes, the VM fails"
        value={value.postcopy}
        onValue={(postcopy) => onValue({ ...value, postcopy })}
        options={[
          ["", inherited],
          ["allowed", "allowed"],
          ["forbidden", "forbidden"],
        ]}
      />
    </>
  );
}
