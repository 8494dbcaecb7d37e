// What a migration did while somebody watched: the points of its charts.

import type { Progress } from "../api/types";

/** Columns, as charts want them: seconds since the migration began, then a value for each. */
export interface History {
  seconds: number[];
  remaining: number[];
  dirtyRate: number[];
  throughput: number[];
  throttle: number[];
}

export const EMPTY: History = { seconds: [], remaining: [], dirtyRate: [], throughput: [], throttle: [] };

/** Ten minutes at two a second. Longer ones lose every second point; an even number keeps the first and the last. */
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
