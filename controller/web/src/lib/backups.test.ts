import { expect, test } from "vitest";

import {
  backupState,
  newRecoveryKey,
  parseRecoveryKey,
  retentionForm,
  retentionOf,
  retentionText,
} from "./backups";

test("a failure is shown even if an older backup is good", () => {
  const good = {
    last_good: {},
    failure: null,
    maintenance_failure: null,
    overdue: false,
    problems: [],
    policies: ["nightly"],
  };
  const reason = { code: "store_full", message: "no room" };
  expect(backupState(good).word).toBe("ok");
  expect(backupState({ ...good, policies: [] }).word).toBe("manual");
  expect(backupState({ ...good, last_good: null }).word).toBe("no backup");
  expect(backupState({ ...good, failure: reason }).word).toBe("failed");
  expect(backupState({ ...good, maintenance_failure: reason }).tone).toBe("bad");
  expect(backupState({ ...good, failure: reason, overdue: true }).word).toBe("overdue");
  const having = (...kinds: string[]) =>
    backupState({ ...good, problems: kinds.map((kind) => ({ kind, policy: null, reason })) });
  expect(having("unscheduled")).toEqual({ tone: "warn", word: "unscheduled" });
  expect(having("degraded", "future-kind")).toEqual({ tone: "bad", word: "future kind" });
});

test("retention settings round-trip through their form", () => {
  const keep = { last: 0, hourly: 0, daily: 7, weekly: 0, monthly: 12, yearly: 0 };
  expect(retentionText(keep)).toBe("daily=7, monthly=12");
  expect(retentionOf(retentionForm(keep))).toEqual({ daily: 7, monthly: 12 });
  expect(retentionText({ ...keep, daily: 0, monthly: 0 })).toBe("all backups");
  expect(retentionOf({ daily: "0", weekly: "" })).toBeNull();
});

test("a new recovery key is random, and is read from its file", () => {
  const key = newRecoveryKey();
  expect(newRecoveryKey()).not.toBe(key);
  expect(parseRecoveryKey(`\uFEFF${key.toUpperCase()}\r\n`)).toBe(key);
  const typed = `# added 2026\n${key.replace(/.{8}/g, "$& ")}\n`;
  expect(parseRecoveryKey(typed)).toBe(key);
  expect(parseRecoveryKey(key.slice(1))).toBeNull();
});
