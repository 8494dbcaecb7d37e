import { expect, test } from "vitest";

import { callerFilter, resultOf, subjectFilter, summaryOf } from "./audit";

const record = { subject: "vm/web", error: null, changes: [], omitted_changes: 0, unchanged: false };

test("a bare name is that of a user or a VM", () => {
  expect(["", " Admin", "host/h1"].map(callerFilter)).toEqual(["", "user/admin", "host/h1"]);
  expect(["", "Web", "image/A.iso", "policy"].map(subjectFilter)).toEqual([
    "",
    "vm/web",
    "image/A.iso",
    "policy",
  ]);
});

test("a summary names other objects, and tells an empty value from none", () => {
  const changes = [
    { subject: "vm/web", field: "note", old: "", new: "mine" },
    { subject: "volume/data", field: "pool", old: null, new: "fast" },
  ];
  expect(summaryOf({ ...record, changes, omitted_changes: 2 })).toBe(
    "note: (empty) → mine; volume/data pool: – → fast; 2 more",
  );
});

test("a record without values does not claim that nothing has changed", () => {
  expect(resultOf(record).word).toBe("done");
  expect(resultOf({ ...record, unchanged: true }).word).toBe("no change");
});
