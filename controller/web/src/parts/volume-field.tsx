import { useLive } from "../api/live";
import { volumesMatching } from "../api/sources";
import { TextField } from "./field";

export interface VolumeFieldProps {
  value: string;
  onValue: (volume: string) => void;
  /** Also suggest volumes that other VMs have. */
  shared?: boolean;
}

/** The name of a volume. The cluster searches for suggestions, because it may have tens of thousands. */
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
