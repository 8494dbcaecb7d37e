// The options of a migration. Most people need none, so they are folded away.

import type { Pool } from "../../api/types";
import { DEFAULTS, type OptionsForm } from "../../lib/migration-options";
import { Check, Choice, TextField } from "../../parts/field";
import { Folded } from "../../parts/folded";

const COMPRESSIONS = [
  ["auto", "auto: only if it is faster"],
  ["off", "off"],
  ["lz4", "LZ4: fast"],
  ["zstd", "Zstandard: small"],
] as const;

export interface OptionsProps {
  form: OptionsForm;
  setForm: (form: OptionsForm) => void;
  /** The cluster's default. */
  maxDowntimeMs: number | null;
  pools: readonly Pool[];
}

export function Options({ form, setForm, maxDowntimeMs, pools }: OptionsProps) {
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
          label="Maximum blackout, ms"
          type="number"
          min={1}
          placeholder={maxDowntimeMs === null ? "" : String(maxDowntimeMs)}
          value={form.maxDowntimeMs}
          onValue={set("maxDowntimeMs")}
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
          label="Maximum vCPU throttle, %"
          type="number"
          min={1}
          max={99}
          placeholder="no throttle"
          value={form.throttlePercent}
          onValue={set("throttlePercent")}
        />
        <TextField
          label="Bandwidth limit, MiB/s"
          type="number"
          min={1}
          placeholder="no limit"
          value={form.bandwidthMibS}
          onValue={set("bandwidthMibS")}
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
      </div>
      <Check checked={form.allowPostcopy} onValue={set("allowPostcopy")}>
        Allow post-copy: if the migration does not converge, the guest runs on the target before all its
        memory has arrived. If a host or the network fails in that time, the VM fails
      </Check>
      <Check checked={form.plaintext} onValue={set("plaintext")}>
        Send memory unencrypted, if the cluster allows it
      </Check>
    </Folded>
  );
}
