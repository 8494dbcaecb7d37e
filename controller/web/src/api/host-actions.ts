// What can be done with a host.

import { change } from "./client";
import { touch } from "./live";
import type { Body } from "./routes";
import type { Host } from "./types";

export type HostAction =
  "cordon" | "uncordon" | "drain" | "abort-drain" | "restore" | "confirm-off" | "release";

type Bodies = { [A in HostAction]: Body<"POST", `/hosts/{host}/${A}`> };

export async function actOnHost<A extends HostAction>(
  host: string,
  action: A,
  body?: Bodies[A],
): Promise<Host> {
  const route: `/hosts/{host}/${HostAction}` = `/hosts/{host}/${action}`;
  const changed = await change("POST", route, { path: { host }, body });
  touch(`host/${host}`);
  return changed;
}

export async function removeHost(host: string, abandonData: boolean): Promise<void> {
  await change("DELETE", "/hosts/{host}", {
    path: { host },
    query: abandonData ? { abandon_data: true } : {},
  });
  touch(`host/${host}`);
}
