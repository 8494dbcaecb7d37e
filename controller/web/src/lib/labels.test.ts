import { expect, test } from "vitest";

import { labelChange, listed, replacements } from "./labels";

test("a label may have no value", () => {
  expect(labelChange([], ["gpu"])).toEqual({ gpu: "" });
});

test("labels that are gone are removed, others are set", () => {
  expect(labelChange(["a=1", "b=2"], ["b=3", "c=4"])).toEqual({ a: null, b: "3", c: "4" });
  expect(labelChange(["a=1"], ["a=1"])).toEqual({});
});

test("a second value of a key is reported, and a repeated label is not", () => {
  expect(replacements(["a=1", "b=2"], ["b=3", "c=4", "c=5"])).toBe("b=3 replaces b=2, c=5 replaces c=4");
  expect(replacements(["a=1"], ["a=1", "b=2"])).toBe("");
});

test("list parsing ignores spaces and empty entries", () => {
  expect(listed(" a=1,, b=2 ,")).toEqual(["a=1", "b=2"]);
});
