import { expect, test } from "vitest";

import { bootChangeOf, bootFormOf } from "./boot";

const BEFORE = bootFormOf({ boot: "uefi", boot_order: ["cdrom", "disk"], boot_once: "disk" });

test("only what differs is sent, so that a VM's user may choose the next boot", () => {
  expect(BEFORE).toEqual({ mode: "uefi", order: "cdrom, disk", once: "disk" });
  expect(bootChangeOf(BEFORE, BEFORE)).toEqual({});
  expect(bootChangeOf(BEFORE, { ...BEFORE, once: "" })).toEqual({ boot_once: null });
  expect(bootChangeOf(BEFORE, { ...BEFORE, mode: "bios", order: "disk" })).toEqual({
    boot: "bios",
    boot_order: ["disk"],
  });
});

test("a direct boot is sent without an order", () => {
  expect(bootChangeOf(BEFORE, { mode: "direct", order: "disk", once: "cdrom" })).toEqual({ boot: "direct" });
});
