// Chart data of a migration, collected while its page is open.

import type { Progress } from "../api/types";

/** Chart columns: seconds since the migration began, then one column per series. */
export interface History {
  seconds: number[];
  remaining: number[];
  dirtyRate: number[];
  throughput: number[];
  throttle: number[];
}

export const EMPTY: History = { seconds: [], remaining: [], dirtyRate: [], throughput: [], throttle: [] };

/** Maximum chart points (ten minutes at 2 Hz); then every second point is dropped. Must be even to keep both ends. */
const POINTS_MAX = 1200;

export function withPoint(history: History, seconds: number, progress: Progress): History {
  const last = history.seconds.at(-1);
  if (last !== undefined && seconds <= last) return history;
  const add = (column: number[], value: number) => {
    const all = [...column, value];
    return all.length <= POINTS_MAX ? all : all.filter((_, index) => index % 2 === 0);
  };
  return {
    seconds: add(history.seconds, seconds),
    remaining: add(history.remaining, progress.bytes_remaining),
    dirtyRate: add(history.dirtyRate, progress.dirty_bytes_per_s),
    throughput: add(history.throughput, progress.bandwidth_bytes_per_s),
    throttle: add(history.throttle, progress.throttle_percent),
  };
}
