// The measured load of VMs and hosts. It emits no events, so it is polled as often as agents report it.

import { list, one, type Source } from "./live";
import type { components } from "./schema";

export type Load = components["schemas"]["LoadView"];
export type LoadHistory = components["schemas"]["LoadHistoryView"];
export type NamedLoad = components["schemas"]["HostLoadView"];

const EVERY_MS = 10_000;
/** Maximum total size of the names in a query, in bytes. The controller limits a query to 4,096 bytes. */
const NAMES_BYTES_MAX = 4000;

/** Returns the leading `names` that fit into a query. Each URL-encoded comma takes three bytes. */
function fitting(names: string[]): string[] {
  let bytes = 0;
  return names.filter((name) => (bytes += name.length + 3) <= NAMES_BYTES_MAX);
}

export const hostLoads: Source<NamedLoad[]> = list("/load/hosts", {}, [], EVERY_MS);

export const vmLoads = (names: string[]): Source<NamedLoad[]> =>
  list("/load/vms", { query: { names: fitting(names).join(",") } }, [], EVERY_MS);

export const vmLoad = (vm: string): Source<LoadHistory> =>
  one("/vms/{vm}/load", { path: { vm } }, [`vm/${vm}`], EVERY_MS);

export const hostLoad = (host: string): Source<LoadHistory> =>
  one("/hosts/{host}/load", { path: { host } }, [], EVERY_MS);
