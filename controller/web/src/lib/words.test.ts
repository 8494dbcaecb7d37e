import { expect, test } from "vitest";

import { callerName, inWords, pageOf } from "./words";

test("method names are formatted as words", () => {
  expect(["StartVm", "SetHostBmc", "StepDown"].map(inWords)).toEqual([
    "start VM",
    "set host BMC",
    "step down",
  ]);
});

test("event subjects map to their page URLs", () => {
  expect(pageOf("vm/a b")).toBe("/vms/a%20b");
  expect(pageOf("migration/m1")).toBe("/migrations/m1");
  expect(pageOf("volume/data")).toBeNull();
  expect(pageOf("vm/")).toBeNull();
});

test("caller names drop the user prefix", () => {
  expect([callerName("user/ada"), callerName("host/host1")]).toEqual(["ada", "host/host1"]);
});
