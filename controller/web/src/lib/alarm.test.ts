import { afterEach, beforeEach, expect, test, vi } from "vitest";

import { Alarm } from "./alarm";

beforeEach(() => vi.useFakeTimers());
afterEach(() => vi.useRealTimers());

test("setting the alarm repeatedly does not postpone it", () => {
  let rings = 0;
  const alarm = new Alarm(() => (rings += 1));
  for (let ms = 0; ms < 1000; ms += 50) {
    alarm.set(300);
    vi.advanceTimersByTime(50);
  }
  expect(rings).toBe(3);
});

test("the alarm fires at the earliest requested time", () => {
  let rings = 0;
  const alarm = new Alarm(() => (rings += 1));
  alarm.set(5000);
  alarm.set(10);
  alarm.set(20);
  vi.advanceTimersByTime(10);
  expect(rings).toBe(1);
  vi.advanceTimersByTime(10_000);
  expect(rings).toBe(1);
});

test("a cleared alarm does not fire, and can be set again", () => {
  let rings = 0;
  const alarm = new Alarm(() => (rings += 1));
  alarm.set(10);
  alarm.clear();
  vi.advanceTimersByTime(100);
  expect(rings).toBe(0);
  alarm.set(50);
  vi.advanceTimersByTime(50);
  expect(rings).toBe(1);
});
