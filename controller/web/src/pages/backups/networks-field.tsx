import { useLive } from "../../api/live";
import { networks, vmsMatching } from "../../api/sources";
import type { VmBackup } from "../../api/types";
import { Choice, TextField } from "../../parts/forms/field";
import { ListField } from "../../parts/forms/list-field";

/** Moves a backup's NICs in the network `from` to `to`. If `to` is empty, the NICs are left out. */
export interface NetworkMapping {
  from: string;
  to: string;
}

interface NetworksFieldProps {
  backup: VmBackup;
  value: NetworkMapping[];
  onValue: (mappings: NetworkMapping[]) => void;
}

/** `from` can be typed, because the listing of a backup lacks its networks, and they may no longer exist. */
export function NetworksField({ backup, value, onValue }: NetworksFieldProps) {
  // Teams may also use the networks of their VMs.
  const vms = [useLive(vmsMatching(backup.vm)), useLive(vmsMatching(""))].flatMap(
    (live) => live.value?.items ?? [],
  );
  const listed = (useLive(networks).value ?? []).map(({ name }) => name);
  const used = vms.flatMap(({ spec }) => spec.nics.map(({ network }) => network));
  const names = [...new Set([...listed, ...used])].toSorted();
  const own = vms.find(({ uuid }) => uuid === backup.uuid)?.spec.nics ?? [];
  const unmapped = own.find(({ network }) => value.every(({ from }) => from !== network));
  return (
    <ListField<NetworkMapping>
      label="Networks"
      noun="network change"
      none="The NICs stay in the networks that the backup has."
      value={value}
      onValue={onValue}
      blank={{ from: unmapped?.network ?? "", to: "" }}
      nameOf={({ from }) => from}
    >
      {(mapping, update) => (
        <>
          <TextField
            label="Network in the backup"
            options={names}
            required
            problem={
              value.filter(({ from }) => from === mapping.from).length > 1 ? "Name each network once." : ""
            }
            value={mapping.from}
            onValue={(from) => update({ from: from.trim() })}
          />
          <Choice
            label="Its NICs are"
            options={[["", "left out"], ...names.map((name) => [name, `moved to ${name}`] as const)]}
            value={mapping.to}
            onValue={(to) => update({ to })}
          />
        </>
      )}
    </ListField>
  );
}
