import { expect, test } from "vitest";

import { at, filled, match, withQuery } from "./path";

test("path parameters are extracted and decoded", () => {
  expect(match("/vms/:vm/move", "/vms/web%20a/move/")).toEqual({ vm: "web a" });
  expect(match("/", "/")).toEqual({});
  expect(match("/vms/:vm", "/vms")).toBeNull();
  expect(match("/vms/:vm", "/hosts/web")).toBeNull();
});

test("an address that cannot be decoded matches nothing", () => {
  expect(match("/vms/:vm", "/vms/%E0%A4%A")).toBeNull();
});

test("names are escaped within their path segment", () => {
  const path = at`/vms/${"../hosts/a?b#c"}/move`;
  expect(path).toBe("/vms/..%2Fhosts%2Fa%3Fb%23c/move");
  expect(filled("/vms/{vm}/move", { vm: "../hosts/a?b#c" })).toBe(path);
  expect(match("/vms/:vm/move", path)).toEqual({ vm: "../hosts/a?b#c" });
});

test("empty parameters are left out", () => {
  expect(withQuery("/vms", { state: "", host: null, search: "a&b", limit: 5 })).toBe(
    "/vms?search=a%26b&limit=5",
  );
  expect(withQuery("/vms", {})).toBe("/vms");
});
