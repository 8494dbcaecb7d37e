import { read } from "../../api/client";
import { prepare } from "../../api/dry-run";
import { touch } from "../../api/live";
import type { WitnessChoice } from "../../api/types";
import { words } from "../../lib/labels";
import { FormDialog } from "../../parts/dialogs/dialog";
import { byField, useEdit } from "../../parts/forms/edit";
import { Choice, TextField } from "../../parts/forms/field";

const MODES = [
  ["controllers", "beside the controllers (default)"],
  ["hosts", "hosts that the cluster chooses"],
  ["named", "hosts that I name"],
  ["none", "none"],
] as const;

type Mode = (typeof MODES)[number][0];

const HINTS: Record<Mode, string> = {
  controllers: "Failover works while most controllers work. Guests pause if most of their machines are lost",
  hosts: "Guests can outlive the controllers' machines, but the loss of most witnesses prevents a failover",
  named: "The loss of most of these hosts prevents a failover, and the cluster does not replace them",
  none: "Highly available guests pause without the controllers, and restart elsewhere if their agent stops",
};

function valuesOf({ mode, hosts }: WitnessChoice) {
  return { mode: mode === "inherited" ? "hosts" : mode, names: hosts.join(", ") } as const;
}

function bodyOf({ mode, names }: ReturnType<typeof valuesOf>) {
  return { witnesses: { mode, hosts: mode === "named" ? words(names) : [] } };
}

export function WitnessDialog({ choice, onClose }: { choice: WitnessChoice; onClose: () => void }) {
  const { values, field, isEdited, save } = useEdit(choice, {
    reread: async (opened, signal) => {
      const { availability } = (await read("/cluster", { signal })).value;
      return { value: availability?.witness_choice ?? opened, etag: null };
    },
    valuesOf,
    changeOf: byField(bodyOf),
  });
  const { mode } = values;
  const request = prepare("PATCH", "/cluster/settings", { body: bodyOf(values) });
  // The form shows an inherited choice as "hosts", and saving it makes that a choice.
  const confirms = choice.mode === "inherited" && !isEdited;
  const submit = async () => {
    await (confirms ? request.send() : save(request.send));
    touch("cluster/");
  };
  return (
    <FormDialog
      title="Choose the witnesses"
      submit="Save"
      request={(confirms || isEdited) && request}
      onSubmit={submit}
      onClose={onClose}
    >
      <Choice label="Witness mode" hint={HINTS[mode]} {...field("mode")} options={MODES} />
      {mode === "named" && (
        <TextField
          label="Host names"
          hint="One, three or five, separated by commas"
          {...field("names")}
          required
        />
      )}
    </FormDialog>
  );
}
