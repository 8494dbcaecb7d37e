// The states and problems of Ceph.

import type { Ceph, CephDaemon, CephHealth } from "../api/types";
import type { Matter } from "./attention";
import type { State, Tone } from "./states";

export const HEALTH_TONES: Record<CephHealth, Tone> = {
  ok: "good",
  warning: "warn",
  error: "bad",
  unknown: "bad",
};

export function daemonState(daemon: Pick<CephDaemon, "up" | "in">): State {
  if (daemon.up === null) return { tone: "warn", word: "unknown" };
  if (!daemon.up) return { tone: "bad", word: "down" };
  return daemon.in === false ? { tone: "warn", word: "out" } : { tone: "good", word: "up" };
}

/** An entry for the overview from each Ceph that has problems. It names the most severe one. */
export function ofCeph({ clusters }: Ceph): Matter[] {
  return clusters.flatMap(({ problems: [worst] }): Matter[] => {
    if (!worst) return [];
    const tone = worst.severity === "error" ? "bad" : "warn";
    return [{ tone, title: "Ceph needs attention", detail: worst.message, href: "/storage/ceph" }];
  });
}
