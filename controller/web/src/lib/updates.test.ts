import { expect, test } from "vitest";

import { updates } from "../../tests/pages/maintenance-fixtures";
import { updatesText } from "./updates";

const unknown = { packages: null, drover_packages: null, problem: "the mirror does not answer" };

test.each([
  [{}, "none"],
  [{ packages: 1 }, "1 package"],
  [{ drover_packages: 1 }, "1 Drover package"],
  [
    { packages: 12, drover_packages: 2, reboot_needed: true },
    "12 packages, 2 Drover packages, reboot needed",
  ],
  [{ ceph_restart_needed: true }, "reboot needed"],
  [unknown, "unknown"],
  [{ ...unknown, reboot_needed: true }, "unknown, reboot needed"],
])("%o is shown as %s", (changes, text) => {
  expect(updatesText(updates(changes))).toBe(text);
});

test("the updates of a host that has not checked are unknown", () => {
  expect(updatesText(null)).toBe("unknown");
});
