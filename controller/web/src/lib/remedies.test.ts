import { expect, test } from "vitest";

import { inConsoleWords, rewordRemedies } from "./remedies";

test.each([
  ["remove the cause, and run `ctl vm start`", "remove the cause, and use “Start” on the page of the VM"],
  ["or remove it with `ctl host remove host3`", "or remove it with “Remove” on the page of host3"],
  ["Run `ctl host restore HOST`", "Use “Restore” on the maintenance page of the host"],
  ["no such pool; see `ctl pool list`", "no such pool; see the page “Storage”"],
  ["restore it with `--as NAME` (REST: `name`), or not", "restore it with a new name, or not"],
  ["specify them with `--credentials FILE`", "specify them with the fields for credentials"],
  ["choose the boot mode uefi (`--boot uefi`)", "choose the boot mode uefi"],
  ["A drain with --with-data moves it.", "A drain with “Also move its volumes and snapshots” moves it."],
])("%s is reworded", (text, expected) => {
  expect(inConsoleWords(text)).toBe(expected);
});

test.each([
  "replace it with `ctl controller replace`",
  "run `ctl host remove host3 --abandon-data`",
  "run `ctl trash empty db@7`",
  "run `ctl constructor`",
  "see `journalctl -u drover-controller` there",
  'invalid name "run `ctl vm start` \\" --as"',
])("%s stays", (text) => {
  expect(inConsoleWords(text)).toBe(text);
});

test("reasons and remedies are reworded, but notes and events are not", () => {
  const text = "`ctl events`";
  const others = { note: text, event: { kind: "vm.changed", message: text } };
  const json = JSON.stringify({ ...others, reason: { code: "x", message: text }, remedy: text });
  const page = "the page “Activity”";
  expect(JSON.parse(json, rewordRemedies)).toEqual({
    ...others,
    reason: { code: "x", message: page },
    remedy: page,
  });
});
