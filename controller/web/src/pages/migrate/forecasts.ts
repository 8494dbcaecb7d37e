// Migration forecasts per target host. Each measures the guest for a second, so they run sequentially.

import { useEffect, useRef, useState } from "preact/hooks";

import { read } from "../../api/client";
import { type ApiError, errorOf } from "../../api/errors";
import type { DryRun } from "../../api/types";
import type { MigrationOptions } from "../../lib/migration-options";

/** Maximum number of hosts that get a forecast automatically. */
export const FORECASTS_MAX = 6;
/** How long the options must stay unchanged before they get new forecasts. */
const DEBOUNCE_MS = 400;

export type Forecasts = ReadonlyMap<string, DryRun | ApiError>;

const NONE: Forecasts = new Map();

/** Requests forecasts in the order of `hosts`, and returns only those for these `options`. */
export function useForecasts(vm: string, hosts: readonly string[], options: MigrationOptions): Forecasts {
  const [key, wanted] = [JSON.stringify(options), hosts.join(" ")];
  const [known, setKnown] = useState({ key, forecasts: NONE });
  // Outdated requests are awaited and not aborted, because the guest's measurement would continue.
  const running = useRef<Promise<void> | null>(null);
  useEffect(() => {
    const stale = new AbortController();
    const next = async (to: string) => {
      const query = { ...(JSON.parse(key) as MigrationOptions), to };
      // With `to` the answer is one dry run, not a list.
      const found = await read("/vms/{vm}/forecast", { path: { vm }, query }).then(
        ({ value }) => value as DryRun,
        errorOf,
      );
      if (stale.signal.aborted) return;
      setKnown((old) => ({ key, forecasts: new Map(old.key === key ? old.forecasts : NONE).set(to, found) }));
    };
    const all = async (earlier: Promise<void> | null) => {
      await earlier;
      for (const to of wanted.split(" ").filter(Boolean)) if (!stale.signal.aborted) await next(to);
    };
    const start = setTimeout(
      () => void (running.current = all(running.current)),
      running.current ? DEBOUNCE_MS : 0,
    );
    return () => {
      clearTimeout(start);
      stale.abort();
    };
  }, [vm, wanted, key]);
  return known.key === key ? known.forecasts : NONE;
}
