import { expect, test } from "vitest";

import { labelChange, listed } from "./labels";

test("a label may have no value", () => {
  expect(labelChange([], ["gpu"])).toEqual({ gpu: "" });
});

test("labels that are gone are removed, others are set", () => {
  expect(labelChange(["a=1", "b=2"], ["b=3", "c=4"])).toEqual({ a: null, b: "3", c: "4" });
  expect(labelChange(["a=1"], ["a=1"])).toEqual({});
});

test("list parsing ignores spaces and empty entries", () => {
  expect(listed(" a=1,, b=2 ,")).toEqual(["a=1", "b=2"]);
});
