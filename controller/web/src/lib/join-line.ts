// The command that makes a machine a host like the others.

import type { Host, Pool } from "../api/types";
import { isNamedAfter } from "./storage";

/** Stands for a pool's folder, which hosts do not report. */
export const FOLDER = "FOLDER";

/** Stands for the machine's bridge to a network, which hosts do not report either. */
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

/** `pools` and bridged `networks`: their names, in any order and repeated. */
export function joinLine(token: string, pools: readonly string[], networks: readonly string[]): string {
  const options = (option: string, names: readonly string[], value: string) =>
    [...new Set(names)].sort().map((name) => ` ${option} ${quoted(name)}=${value}`);
  const all = [...options("--pool", pools, FOLDER), ...options("--bridge", networks, BRIDGE)];
  return `ctl join ${quoted(token)}${all.join("")}`;
}

/** One word for a POSIX shell, whatever `text` holds: the line is typed as root. */
function quoted(text: string): string {
  return /^[\w.:/-]+$/.test(text) ? text : `'${text.replaceAll("'", String.raw`'\''`)}'`;
}
