import { expect, test } from "vitest";

import type { Role, RoleBinding } from "../api/types";
import { obstacle } from "./roles";

test("a higher role includes the lower roles", () => {
  expect(obstacle([{ role: "admin", vms: null }], "operator")).toBeNull();
  expect(obstacle([{ role: "viewer", vms: null }], "vm-user")).toBe(
    "Requires the role vm-user; your role is viewer",
  );
  expect(obstacle([], "viewer")).toBe("Requires the role viewer; you have no role");
});

test("a label-scoped role applies only to VMs with that label", () => {
  const bindings: RoleBinding[] = [
    { role: "viewer", vms: null },
    { role: "operator", vms: "team=web" },
  ];
  expect(obstacle(bindings, "operator", ["team=web", "tier=1"])).toBeNull();
  expect(obstacle(bindings, "operator", ["team=db"])).toContain("team=web");
  expect(obstacle(bindings, "operator")).toContain("team=web");
});

test("an unknown role allows nothing", () => {
  expect(obstacle([{ role: "unspecified" as Role, vms: null }], "viewer")).toContain("you have no role");
});
