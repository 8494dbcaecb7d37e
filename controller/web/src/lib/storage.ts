// Detects host-local pools and describes the state of a volume.

import type { Pool, Volume } from "../api/types";
import type { State } from "./states";

/** Whether the pool is named like a local pool of `host`: KIND-HOST. */
export function isNamedAfter(pool: string, host: string): boolean {
  return pool.includes("-") && pool.slice(pool.indexOf("-") + 1) === host;
}

/** Whether `pool` is local to one host. Falls back to the pool's name if the user may not read `pools`. */
export function isLocal(
  pool: string,
  pools: readonly Pick<Pool, "name" | "shared">[] | null,
  host: string | null,
): boolean {
  if (pools) return pools.some(({ name, shared }) => name === pool && !shared);
  return host !== null && isNamedAfter(pool, host);
}

export function volumeState(
  volume: Pick<Volume, "state" | "moving"> &
    Partial<Pick<Volume, "requested_size_bytes" | "unavailable_reason">>,
): State {
  const { state, moving } = volume;
  if (moving) return { tone: "busy", word: `moving to ${moving.pool}` };
  if (volume.unavailable_reason) return { tone: "bad", word: "unavailable" };
  if (volume.requested_size_bytes) return { tone: "busy", word: "resizing" };
  if (state === "filling") return { tone: "busy", word: "importing" };
  return { tone: state === "ready" ? "good" : "bad", word: state };
}
