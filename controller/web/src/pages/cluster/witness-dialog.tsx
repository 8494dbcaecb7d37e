import { useState } from "preact/hooks";

import { change } from "../../api/client";
import { touch } from "../../api/live";
import type { WitnessChoice } from "../../api/types";
import { FormDialog } from "../../parts/dialog";
import { Choice, TextField } from "../../parts/field";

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

export function WitnessDialog({ choice, onClose }: { choice: WitnessChoice; onClose: () => void }) {
  const [mode, setMode] = useState<Mode>(choice.mode === "inherited" ? "hosts" : choice.mode);
  const [names, setNames] = useState(choice.hosts.join(", "));
  const submit = async () => {
    const hosts = mode === "named" ? names.split(/[\s,]+/).filter((name) => name !== "") : [];
    await change("PATCH", "/cluster/settings", { body: { witnesses: { mode, hosts } } });
    touch("cluster/");
  };
  return (
    <FormDialog title="Choose the witnesses" submit="Save" onSubmit={submit} onClose={onClose}>
      <Choice label="Witness mode" hint={HINTS[mode]} value={mode} onValue={setMode} options={MODES} />
      {mode === "named" && (
        <TextField
          label="Host names"
          hint="One, three or five, separated by commas"
          value={names}
          onValue={setNames}
          required
        />
      )}
    </FormDialog>
  );
}
