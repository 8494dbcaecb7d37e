import { expect, test } from "vitest";

import { backoffMs } from "./backoff";

test("backoff doubles up to a limit and has jitter", () => {
  const longest = [0, 1, 2, 3, 10, 5000].map((failures) => backoffMs(failures, () => 1));
  expect(longest).toEqual([500, 500, 1000, 2000, 15_000, 15_000]);
  expect(backoffMs(3, () => 0)).toBe(1000);
});
