import { expect, test } from "vitest";

import { ConsoleOffset } from "./console-offset";

test("resuming at the previous offset reports no loss", () => {
  const offset = new ConsoleOffset();
  expect(offset.announce(1000)).toEqual({ kind: "none" });
  offset.take(24);
  expect(offset.next).toBe(1024);
  expect(offset.announce(1024)).toEqual({ kind: "none" });
});

test("a gap reports the number of lost bytes", () => {
  const offset = new ConsoleOffset();
  offset.announce(0);
  offset.take(10);
  expect(offset.announce(300_010)).toEqual({ kind: "lost", bytes: 300_000 });
  expect(offset.next).toBe(300_010);
});

test("a lower offset means that the VM restarted", () => {
  const offset = new ConsoleOffset();
  offset.announce(5000);
  expect(offset.announce(200)).toEqual({ kind: "restarted" });
  expect(offset.next).toBe(200);
});
