import { expect, test } from "vitest";

import type { Progress } from "../api/types";
import { EMPTY, withPoint } from "./history";

const progress = {
  bytes_remaining: 5,
  dirty_bytes_per_s: 4,
  bandwidth_bytes_per_s: 3,
  throttle_percent: 2,
} as Progress;

test("a duplicate point is ignored", () => {
  const once = withPoint(EMPTY, 1, progress);
  expect(withPoint(once, 1, progress)).toBe(once);
  expect(once).toEqual({ seconds: [1], remaining: [5], dirtyRate: [4], throughput: [3], throttle: [2] });
});

test("downsampling keeps the first and last points and equal column lengths", () => {
  let history = EMPTY;
  for (let second = 1; second <= 10_000; second += 1) history = withPoint(history, second, progress);
  const lengths = Object.values(history).map((column: number[]) => column.length);
  expect(new Set(lengths).size).toBe(1);
  expect(lengths[0]).toBeLessThanOrEqual(1200);
  expect(history.seconds[0]).toBeLessThan(100);
  expect(history.seconds.at(-1)).toBe(10_000);
});
