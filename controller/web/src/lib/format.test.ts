import { expect, test } from "vitest";

import { bytes, counted, freeSpace, instant, mib, micros, millis, percent, relative, span } from "./format";

test("sizes are binary and rounded to a tenth", () => {
  expect([0, 1023, 1024, 1536, 2 ** 20, 2 ** 30 * 1.25, 2 ** 40].map(bytes)).toEqual([
    "0 B",
    "1023 B",
    "1.0 KiB",
    "1.5 KiB",
    "1.0 MiB",
    "1.3 GiB",
    "1.0 TiB",
  ]);
});

test("round sizes are shown without decimals", () => {
  expect([512, 1024, 1536].map(mib)).toEqual(["512 MiB", "1 GiB", "1.5 GiB"]);
});

test("short times have one unit, long ones two", () => {
  expect([522, 9000, 1_200_000].map(micros)).toEqual(["522 µs", "9.0 ms", "1.2 s"]);
  expect([179, 2400, 59_949, 59_950, 200_000].map(millis)).toEqual([
    "179 ms",
    "2.4 s",
    "59.9 s",
    "1 min",
    "3 min 20 s",
  ]);
  expect([0, 3_600_000, 7_500_000, 86_400_000 * 3 + 5].map(span)).toEqual(["0 s", "1 h", "2 h 5 min", "3 d"]);
});

test("relative times distinguish past and future", () => {
  const now = 1_000_000_000;
  expect(relative(now - 4999, now)).toBe("just now");
  expect(relative(now + 200, now)).toBe("in a moment");
  expect(relative(now - 59_999, now)).toBe("59 s ago");
  expect(relative(now - 60_000, now)).toBe("1 min ago");
  expect(relative(now + 7_200_000, now)).toBe("in 2 h");
  expect(relative(now - 86_400_000 * 1200, now)).toBe("1,200 d ago");
});

test("an exact time has milliseconds and its zone", () => {
  expect(instant(Date.UTC(2026, 0, 2, 3, 4, 5, 6))).toMatch(/^2026-01-0[123] \d\d:\d4:05\.006 UTC/);
});

test("the percentage of a zero total is 0", () => {
  expect(percent(1, 0)).toBe(0);
  expect(percent(1, 3)).toBe(33);
});

test("a count of one uses the singular", () => {
  expect([counted(1, "VM"), counted(0, "VM"), counted(20_000, "VM")]).toEqual([
    "1 VM",
    "0 VMs",
    "20,000 VMs",
  ]);
});

test("a pool without a size has unknown space", () => {
  expect(freeSpace(0, 0)).toBe("free space unknown");
  expect(freeSpace(0, 1024)).toBe("0 B of 1.0 KiB free");
});
