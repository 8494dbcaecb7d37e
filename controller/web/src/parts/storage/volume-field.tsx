import { useLive } from "../../api/live";
import { volumesMatching } from "../../api/sources";
import { TextField } from "../forms/field";

export interface VolumeFieldProps {
  value: string;
  onValue: (volume: string) => void;
  /** Whether to also suggest volumes that are attached to other VMs. */
  shared?: boolean;
}

/** Volume name field. Suggestions are searched on the server, because there may be tens of thousands of volumes. */
export function VolumeField({ value, onValue, shared = false }: VolumeFieldProps) {
  const found = useLive(volumesMatching(value)).value?.items ?? [];
  const free = found.filter(({ vms, read_only }) => vms.length === 0 || read_only || shared);
  return (
    <TextField
      label="Volume"
      hint="Suggestions are volumes that no other VM writes to"
      value={value}
      onValue={onValue}
      options={free.map(({ name }) => name)}
      required
    />
  );
}
