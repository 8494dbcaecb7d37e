// Builds the `ctl join` command for a new host, with the pools and networks of the existing hosts.

import type { Host, Pool } from "../api/types";
import { isNamedAfter } from "./storage";

/** Placeholder for a pool's folder, which hosts do not report. */
export const FOLDER = "FOLDER";

/** Placeholder for the machine's bridge to a network, which hosts do not report either. */
export const BRIDGE = "BRIDGE";

/** The pools of `hosts` that a new machine has to mount: neither a host's local pools nor those on Ceph. */
export function mountedPools(
  hosts: readonly Pick<Host, "name" | "pools">[],
  pools: readonly Pick<Pool, "name" | "kind">[],
): string[] {
  const onCeph = pools.filter(({ kind }) => kind === "ceph").map(({ name }) => name);
  return hosts.flatMap((host) =>
    host.pools.filter((pool) => !isNamedAfter(pool, host.name) && !onCeph.includes(pool)),
  );
}

/** Builds the command. The names in `pools` and bridged `networks` may be unsorted and have duplicates. */
export function joinLine(token: string, pools: readonly string[], networks: readonly string[]): string {
  const options = (option: string, names: readonly string[], value: string) =>
    [...new Set(names)].sort().map((name) => ` ${option} ${quoted(name)}=${value}`);
  const all = [...options("--pool", pools, FOLDER), ...options("--bridge", networks, BRIDGE)];
  return `ctl join ${quoted(token)}${all.join("")}`;
}

/** Quotes any `text` as one POSIX shell word. The command runs as root. */
function quoted(text: string): string {
  return /^[\w.:/-]+$/.test(text) ? text : `'${text.replaceAll("'", String.raw`'\''`)}'`;
}
