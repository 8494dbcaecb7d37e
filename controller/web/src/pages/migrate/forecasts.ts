// Migration forecasts per target host. Each measures the guest for a second, so they run sequentially.

import { useEffect, useState } from "preact/hooks";

import { read } from "../../api/client";
import { type ApiError, errorOf } from "../../api/errors";
import type { DryRun } from "../../api/types";

/** Maximum number of hosts that get a forecast automatically. */
export const FORECASTS_MAX = 6;

export type Forecasts = ReadonlyMap<string, DryRun | ApiError>;

/** Requests forecasts in the order of `hosts`. */
export function useForecasts(vm: string, hosts: readonly string[], pool: string): Forecasts {
  const [forecasts, setForecasts] = useState<Forecasts>(new Map());
  const wanted = hosts.join(" ");
  useEffect(() => setForecasts(new Map()), [pool]);
  useEffect(() => {
    const left = new AbortController();
    const next = async () => {
      for (const to of wanted.split(" ").filter(Boolean)) {
        // With `to` the answer is one dry run, not a list.
        const found = await read("/vms/{vm}/forecast", {
          path: { vm },
          query: pool ? { to, pool } : { to },
          signal: left.signal,
        }).then(({ value }) => value as DryRun, errorOf);
        if (left.signal.aborted) return;
        setForecasts((all) => new Map(all).set(to, found));
      }
    };
    void next();
    return () => left.abort();
  }, [vm, wanted, pool]);
  return forecasts;
}
