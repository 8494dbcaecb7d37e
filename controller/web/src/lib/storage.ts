// Which pools belong to one host, and the state of a volume.

import type { Pool, Volume } from "../api/types";
import type { State } from "./states";

/** Name of the pool on a host's own disk. */
export function localPoolName(host: string): string {
  return `local-${host}`;
}

/** Whether only one host has the pool. Without `pools`, which some users may not read, only the own pool of `host` is recognized. */
export function isLocal(
  pool: string,
  pools: readonly Pick<Pool, "name" | "shared">[] | null,
  host: string | null,
): boolean {
  if (pools) return pools.some(({ name, shared }) => name === pool && !shared);
  return host !== null && pool === localPoolName(host);
}

export function volumeState({ state, moving }: Pick<Volume, "state" | "moving">): State {
  if (moving) return { tone: "busy", word: `moving to ${moving.pool}` };
  if (state === "filling") return { tone: "busy", word: "importing" };
  return { tone: state === "ready" ? "good" : "bad", word: state };
}
