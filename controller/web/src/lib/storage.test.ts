import { expect, test } from "vitest";

import { isLocal } from "./storage";

test("the list of pools says which are local", () => {
  const pools = [
    { name: "ssd", shared: false },
    { name: "local-a", shared: true },
  ];
  expect(isLocal("ssd", pools, "a")).toBe(true);
  expect(isLocal("local-a", pools, "a")).toBe(false);
});

test("without the list, only the host's own pool is local", () => {
  expect(isLocal("local-a", null, "a")).toBe(true);
  expect(isLocal("ssd", null, "a")).toBe(false);
});
