// Actions on a host.

import { prepare, type Prepared } from "./dry-run";
import { touch } from "./live";
import type { Body } from "./routes";
import type { Host } from "./types";

export type HostAction =
  "cordon" | "uncordon" | "drain" | "abort-drain" | "restore" | "fence" | "confirm-off" | "release";

type Bodies = { [A in HostAction]: Body<"POST", `/hosts/{host}/${A}`> };

export function hostRequest<A extends HostAction>(host: string, action: A, body?: Bodies[A]): Prepared<Host> {
  const route: `/hosts/{host}/${HostAction}` = `/hosts/{host}/${action}`;
  return prepare("POST", route, { path: { host }, body });
}

export async function actOnHost<A extends HostAction>(
  host: string,
  action: A,
  body?: Bodies[A],
): Promise<Host> {
  const changed = await hostRequest(host, action, body).send();
  touch(`host/${host}`);
  return changed;
}

/** How a removal handles data in the host's local pools; empty: refuse if there is any data. */
export type HostData = "" | "abandon_data" | "keep_record";

export function hostRemoval(host: string, data: HostData, ignoreCeph: boolean): Prepared {
  return prepare("DELETE", "/hosts/{host}", {
    path: { host },
    query: {
      ...(data === "abandon_data" && { abandon_data: true }),
      ...(data === "keep_record" && { keep_record: true }),
      ...(ignoreCeph && { ignore_ceph: true }),
    },
  });
}
