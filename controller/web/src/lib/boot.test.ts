import { expect, test } from "vitest";

import { bootChangeOf, bootFormOf, bootOrders } from "./boot";

const BEFORE = bootFormOf({
  boot: "uefi",
  boot_order: ["cdrom", "disk"],
  boot_once: "disk",
  boot_disk: "root",
});

test("only changed fields are sent, so that a VM's user may choose the next boot", () => {
  expect(BEFORE).toEqual({ mode: "uefi", order: "cdrom, disk", once: "disk", disk: "root" });
  expect(bootChangeOf(BEFORE, BEFORE)).toEqual({});
  expect(bootChangeOf(BEFORE, { ...BEFORE, once: "" })).toEqual({ boot_once: null });
  expect(bootChangeOf(BEFORE, { ...BEFORE, mode: "bios", order: "disk" })).toEqual({
    boot: "bios",
    boot_order: ["disk"],
  });
});

test("a direct boot is sent without an order", () => {
  expect(bootChangeOf(BEFORE, { mode: "direct", order: "disk", once: "cdrom", disk: "data" })).toEqual({
    boot: "direct",
    boot_disk: "data",
  });
});

test("the current order is always among the choices, once", () => {
  expect(bootOrders(["disk"])).toEqual(bootOrders(["network", "disk"]));
  expect(bootOrders(["network", "cdrom", "disk"])).toContainEqual([
    "network, cdrom, disk",
    "network, then CD, then disks",
  ]);
});
