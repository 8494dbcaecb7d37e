import { useLive } from "../api/live";
import { seesCluster } from "../api/session";
import { pools } from "../api/sources";
import type { Pool } from "../api/types";
import { bytes } from "../lib/format";
import { Choice, TextField } from "./field";

export function poolOption({ name, shared, free_bytes }: Pool): [string, string] {
  const free = free_bytes === null ? "" : `, ${bytes(free_bytes)} free`;
  return [name, `${name} (${shared ? "shared" : "local"}${free})`];
}

/** The pool of a new volume; empty if the cluster chooses. */
export function PoolField(props: { value: string; onValue: (pool: string) => void }) {
  const all = useLive(seesCluster() ? pools : null).value ?? [];
  if (!seesCluster())
    return <TextField label="Pool" hint="Leave empty to let the cluster choose" {...props} />;
  return <Choice label="Pool" {...props} options={[["", "automatic"], ...all.map(poolOption)]} />;
}
