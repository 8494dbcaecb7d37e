// The options of a migration. Collapsed by default, because they are rarely needed.

import type { Pool } from "../../api/types";
import { DEFAULTS, type OptionsForm } from "../../lib/migration-options";
import { Check, Choice, TextField } from "../../parts/forms/field";
import { Folded } from "../../parts/layout/folded";
import { MigrationPolicyFields } from "../../parts/vms/migration-policy-fields";

const COMPRESSIONS = [
  ["auto", "auto: only if it is faster"],
  ["off", "off"],
  ["lz4", "LZ4: fast"],
  ["zstd", "Zstandard: small"],
] as const;

export interface OptionsProps {
  form: OptionsForm;
  setForm: (form: OptionsForm) => void;
  pools: readonly Pool[];
}

export function Options({ form, setForm, pools }: OptionsProps) {
  const set =
    <K extends keyof OptionsForm>(name: K) =>
    (value: OptionsForm[K]) =>
      setForm({ ...form, [name]: value });
  const isChanged = JSON.stringify(form) !== JSON.stringify(DEFAULTS);
  return (
    <Folded title={<>Options{isChanged && <span class="muted"> (changed)</span>}</>}>
      <div class="options">
        <TextField
          label="Target pool"
          hint="By default, only disks that the target cannot reach move"
          placeholder="automatic"
          options={pools.map(({ name }) => name)}
          value={form.pool}
          onValue={set("pool")}
        />
        <TextField
          label="Deadline, s"
          type="number"
          min={1}
          placeholder="none"
          value={form.deadlineS}
          onValue={set("deadlineS")}
        />
        <TextField
          label="TCP streams"
          type="number"
          min={1}
          max={16}
          placeholder="automatic"
          value={form.streams}
          onValue={set("streams")}
        />
        <Choice
          label="Compression"
          value={form.compression}
          onValue={set("compression")}
          options={COMPRESSIONS}
        />
        <MigrationPolicyFields
          value={form}
          onValue={(policy) => setForm({ ...form, ...policy })}
          inherited="migration policy"
        />
      </div>
      <Check checked={form.plaintext} onValue={set("plaintext")}>
        Send memory unencrypted, if the cluster allows it
      </Check>
    </Folded>
  );
}
