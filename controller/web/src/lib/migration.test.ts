import { expect, test } from "vitest";

import type { Progress } from "../api/types";
import { copiedPercent, routeInWords } from "./migration";

test("a volume move is not described as a VMM upgrade", () => {
  const disks = [{ volume: "data", from_pool: "default", to_pool: "fast", size_bytes: 1, copy: null }];
  expect(routeInWords({ from: "a", to: "a", disks })).toBe("a, volume data to pool fast");
  expect(routeInWords({ from: "a", to: "a", disks: [] })).toBe("a, new VMM");
  expect(routeInWords({ from: "a", to: "b", disks })).toBe("a → b");
});

test("progress includes the disks", () => {
  const memory = { bytes_total: 100, bytes_remaining: 50, disks: null } as Progress;
  expect(copiedPercent(memory)).toBe(50);
  const disks = { bytes_done: 100, bytes_total: 300 };
  expect(copiedPercent({ ...memory, bytes_remaining: 100, disks })).toBe(25);
});
