// Reads an object again just before it is changed. Each function takes the object as the user saw it.

import { type Answer, read } from "./client";
import { ApiError } from "./errors";
import type { Cluster, Host, Network, Vm, Volume } from "./types";

/** Fails if another VM has taken the name. The ETag covers the UUID, so a change with it reaches only this VM. */
export async function currentVm({ name, uuid }: Vm, signal: AbortSignal): Promise<Answer<Vm>> {
  const current = await read("/vms/{vm}", { path: { vm: name }, signal });
  if (current.value.uuid === uuid) return current;
  throw new ApiError(`${name} is now another VM; check it, and try again`, "changed", 412);
}

/** Fails if another volume has taken the name. */
export async function currentVolume({ name, uuid }: Volume, signal: AbortSignal): Promise<Answer<Volume>> {
  const current = await read("/volumes/{volume}", { path: { volume: name }, signal });
  if (current.value.uuid === uuid) return current;
  throw new ApiError(`${name} is now another volume; check it, and try again`, "changed", 412);
}

export function currentHost({ name }: Host, signal: AbortSignal): Promise<Answer<Host>> {
  return read("/hosts/{host}", { path: { host: name }, signal });
}

export function currentNetwork({ name }: Network, signal: AbortSignal): Promise<Answer<Network>> {
  return read("/networks/{network}", { path: { network: name }, signal });
}

export function currentCluster(_: Cluster, signal: AbortSignal): Promise<Answer<Cluster>> {
  return read("/cluster", { signal });
}

/** The options of a list request that misses no change. */
export function consistently(signal: AbortSignal) {
  return { query: { consistent: true }, signal };
}

/** Finds an object that has no route of its own, and so no ETag, in its list. */
export function entryOf<T>(all: readonly T[], isWanted: (entry: T) => boolean): Answer<T> {
  const value = all.find(isWanted);
  if (value !== undefined) return { value, etag: null };
  throw new ApiError("Somebody has deleted this entry since the dialog was opened", "changed", 412);
}
