import { useLive } from "../api/live";
import { pools } from "../api/sources";
import type { Pool } from "../api/types";
import { bytes } from "../lib/format";
import { Choice } from "./field";

export function poolOption({ name, shared, free_bytes }: Pool): [string, string] {
  const free = free_bytes === null ? "" : `, ${bytes(free_bytes)} free`;
  return [name, `${name} (${shared ? "shared" : "local"}${free})`];
}

/** The pool of a new volume; empty if the cluster chooses. */
export function PoolField(props: { value: string; onValue: (pool: string) => void }) {
  const all = useLive(pools).value ?? [];
  return <Choice label="Pool" {...props} options={[["", "automatic"], ...all.map(poolOption)]} />;
}
