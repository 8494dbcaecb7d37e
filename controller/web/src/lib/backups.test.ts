import { expect, test } from "vitest";

import {
  backupState,
  newRecoveryKey,
  parseNetworks,
  parseRecoveryKey,
  parseRetention,
  retentionText,
} from "./backups";

test("a failure is shown even if an older backup is good", () => {
  const good = { last_good: {}, failure: null, maintenance_failure: null, overdue: false, problems: [] };
  const reason = { code: "store_full", message: "no room" };
  expect(backupState(good).word).toBe("ok");
  expect(backupState({ ...good, last_good: null }).word).toBe("no backup");
  expect(backupState({ ...good, failure: reason }).word).toBe("failed");
  expect(backupState({ ...good, maintenance_failure: reason }).tone).toBe("bad");
  expect(backupState({ ...good, failure: reason, overdue: true }).word).toBe("overdue");
  const having = (...kinds: string[]) =>
    backupState({ ...good, problems: kinds.map((kind) => ({ kind, policy: null, reason })) });
  expect(having("unscheduled")).toEqual({ tone: "warn", word: "unscheduled" });
  expect(having("degraded", "future-kind")).toEqual({ tone: "bad", word: "future kind" });
});

test("retention settings round-trip through their text form", () => {
  const text = retentionText({ last: 0, hourly: 0, daily: 7, weekly: 0, monthly: 12, yearly: 0 });
  expect(text).toBe("daily=7, monthly=12");
  expect(parseRetention(text)).toEqual({ daily: 7, monthly: 12 });
  for (const wrong of ["", "7", "days=7", "daily=0", "daily=-1", "daily=7,daily=1"]) {
    expect(parseRetention(wrong), wrong).toBeNull();
  }
});

test("networks are mapped by their old name", () => {
  expect(parseNetworks("lan=test, dmz=test")).toEqual({ lan: "test", dmz: "test" });
  expect(parseNetworks("lan=")).toEqual({ lan: "" });
  expect(parseNetworks("")).toEqual({});
  expect(parseNetworks("lan")).toBeNull();
});

test("a new recovery key is random, and is read from its file", () => {
  const key = newRecoveryKey();
  expect(newRecoveryKey()).not.toBe(key);
  expect(parseRecoveryKey(`\uFEFF${key.toUpperCase()}\r\n`)).toBe(key);
  const typed = `# added 2026\n${key.replace(/.{8}/g, "$& ")}\n`;
  expect(parseRecoveryKey(typed)).toBe(key);
  expect(parseRecoveryKey(Buffer.from(`\uFEFF${typed}`, "utf16le").toString())).toBe(key);
  expect(parseRecoveryKey(key.slice(1))).toBeNull();
});
