import type { PlacementRule } from "../../api/types";
import { Check, Choice, TextField } from "../../parts/forms/field";
import { LabelField } from "../../parts/forms/labels-field";
import { ListField, type ListFieldProps } from "../../parts/forms/list-field";

const KINDS = [
  ["together", "together with a group"],
  ["apart", "apart from a group"],
  ["on", "on hosts with a label"],
] as const;

export function RulesField({ value, onValue }: Pick<ListFieldProps<PlacementRule>, "value" | "onValue">) {
  return (
    <ListField<PlacementRule>
      label="Placement rules"
      noun="rule"
      none="No rules."
      value={value}
      onValue={onValue}
      blank={{ kind: "apart", name: "", preferred: false }}
      nameOf={({ name }) => name}
    >
      {(rule, update) => (
        <>
          <Choice label="Run the VM" value={rule.kind} onValue={(kind) => update({ kind })} options={KINDS} />
          {rule.kind === "on" ? (
            <LabelField
              of="hosts"
              label="Host label"
              placeholder="KEY=VALUE"
              value={rule.name}
              onValue={(name) => update({ name })}
              required
            />
          ) : (
            <TextField label="Group" value={rule.name} onValue={(name) => update({ name })} required />
          )}
          <Check checked={rule.preferred} onValue={(preferred) => update({ preferred })}>
            Only a preference
          </Check>
        </>
      )}
    </ListField>
  );
}
