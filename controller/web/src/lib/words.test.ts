import { expect, test } from "vitest";

import { callerName, inWords, pageOf } from "./words";

test("calls are said in words", () => {
  expect(["StartVm", "SetHostBmc", "StepDown"].map(inWords)).toEqual([
    "start VM",
    "set host BMC",
    "step down",
  ]);
});

test("subjects with a page lead to it", () => {
  expect(pageOf("vm/a b")).toBe("/vms/a%20b");
  expect(pageOf("migration/m1")).toBe("/migrations/m1");
  expect(pageOf("volume/data")).toBeNull();
  expect(pageOf("vm/")).toBeNull();
});

test("a user is called by its name", () => {
  expect([callerName("user/ada"), callerName("host/host1")]).toEqual(["ada", "host/host1"]);
});
