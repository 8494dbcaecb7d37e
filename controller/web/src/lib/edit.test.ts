import { expect, test } from "vitest";

import { conflicts, edited } from "./edit";

test("only fields with other values count as edited", () => {
  const before = { roles: ["admin"], disabled: false, note: "a" as string | null };
  expect(edited(before, { roles: ["admin"], disabled: false, note: null })).toEqual({ note: null });
});

test("changes conflict only where they set one field to different values", () => {
  const mine = { note: "a", vcpus: 2, labels: { team: "web", tier: "1" }, cloud_init: null };
  expect(conflicts(mine, { vcpus: 2, priority: "low", labels: { env: "prod" } })).toEqual([]);
  expect(conflicts(mine, { note: null, labels: { team: "db" }, cloud_init: { hostname: "x" } })).toEqual([
    "note to nothing",
    'labels team to "db"',
    'cloud init to {"hostname":"x"}',
  ]);
});
