import { useEffect } from "preact/hooks";

import { useLive } from "../../api/live";
import { forbidden, seesCluster } from "../../api/session";
import { choices, pools } from "../../api/sources";
import type { Pool } from "../../api/types";
import { bytes } from "../../lib/format";
import { Choice } from "../forms/field";

export function poolOption({ name, shared, free_bytes }: Pool): [string, string] {
  const free = free_bytes === null ? "" : `, ${bytes(free_bytes)} free`;
  return [name, `${name} (${shared ? "shared" : "local"}${free})`];
}

interface PoolFieldProps {
  value: string;
  onValue: (pool: string) => void;
}

/** The pool of a new volume; empty if the cluster chooses. */
export function PoolField(props: PoolFieldProps) {
  const all = useLive(seesCluster() ? pools : null).value ?? [];
  if (!seesCluster()) return <TeamPoolField {...props} />;
  return <Choice label="Pool" {...props} options={[["", "automatic"], ...all.map(poolOption)]} />;
}

/** The pool of a copy or a move. Only operators of the whole cluster may name one; for teams the cluster chooses. */
export function TargetPoolField(props: PoolFieldProps) {
  return forbidden("operator") ? null : <PoolField {...props} />;
}

function TeamPoolField({ value, onValue }: PoolFieldProps) {
  const known = useLive(choices).value;
  const needed = known?.needs_pool ? known.pools[0] : undefined;
  useEffect(() => {
    if (needed !== undefined && value === "") onValue(needed);
  }, [needed, value, onValue]);
  const options = (known?.pools ?? []).map((name) => [name, name] as const);
  return (
    <Choice
      label="Pool"
      value={value}
      onValue={onValue}
      options={needed === undefined ? [["", "automatic"], ...options] : options}
    />
  );
}
