// Formats the backup status of VMs, and parses backup policy fields and recovery keys.

import type { BackupRetention, BackupStatus } from "../api/types";
import { bytes } from "./format";
import { listed } from "./labels";
import type { Tone } from "./states";

const PERIODS = ["last", "hourly", "daily", "weekly", "monthly", "yearly"] as const;
const KEY_BYTES = 32;
/** The kinds of problem with which all backups still restore, and nothing has failed. */
const MILD = ["unscheduled", "degraded"];

type Standing = Pick<BackupStatus, "failure" | "maintenance_failure" | "overdue" | "problems"> & {
  last_good: object | null;
};

/** All that is wrong, the worst first. An older leader reports it only in the other fields. */
export function problemsOf(status: Standing): BackupStatus["problems"] {
  if (status.problems.length > 0) return status.problems;
  const stale = { code: "backup_stale", message: "two scheduled runs have passed without a good backup" };
  const reasons = {
    overdue: status.overdue ? stale : null,
    failed: status.failure,
    "maintenance-failed": status.maintenance_failure,
  };
  return Object.entries(reasons).flatMap(([kind, reason]) =>
    reason ? [{ kind, policy: null, reason }] : [],
  );
}

export function problemState(kind: string): { tone: "warn" | "bad"; word: string } {
  return { tone: MILD.includes(kind) ? "warn" : "bad", word: kind.replaceAll("-", " ") };
}

export function usageText(usage: BackupStatus["usage"]): string {
  if (!usage) return "not measured";
  const unused = usage.unused_bytes > 0 ? ` (${bytes(usage.unused_bytes)} unused)` : "";
  return bytes(usage.stored_bytes) + unused;
}

/** The most severe status of a VM's backups. */
export function backupState(status: Standing): { tone: Tone; word: string } {
  const states = problemsOf(status).map(({ kind }) => problemState(kind));
  const worst = states.find(({ tone }) => tone === "bad") ?? states[0];
  if (worst) return worst;
  return status.last_good ? { tone: "good", word: "ok" } : { tone: "warn", word: "no backup" };
}

/** Formats retention settings: `daily=7, monthly=12`. */
export function retentionText(keep: BackupRetention): string {
  return PERIODS.filter((period) => keep[period] > 0)
    .map((period) => `${period}=${keep[period]}`)
    .join(", ");
}

/** The reverse of `retentionText`; null if `text` is malformed or keeps nothing. */
export function parseRetention(text: string): Partial<BackupRetention> | null {
  const keep: Partial<BackupRetention> = {};
  for (const part of listed(text)) {
    const [, name, count] = /^(\w+)=(\d{1,9})$/.exec(part) ?? [];
    const period = PERIODS.find((known) => known === name);
    if (!period || period in keep) return null;
    keep[period] = Number(count);
  }
  return Object.values(keep).some((count) => count > 0) ? keep : null;
}

/** Parses `lan=test, dmz=test` into a map from old to new name; null if `text` is malformed. */
export function parseNetworks(text: string): Record<string, string> | null {
  const networks: Record<string, string> = {};
  for (const part of listed(text)) {
    const [, from, to] = /^([a-z\d-]+)=([a-z\d-]*)$/.exec(part) ?? [];
    if (!from || to === undefined) return null;
    networks[from] = to;
  }
  return networks;
}

export function newRecoveryKey(): string {
  const bytes = crypto.getRandomValues(new Uint8Array(KEY_BYTES));
  return Array.from(bytes, (byte) => byte.toString(16).padStart(2, "0")).join("");
}

/** The key in the text of a key file, which may have groups, comments, or UTF-16 read as UTF-8; null if it has none. */
export function parseRecoveryKey(text: string): string | null {
  const key = text
    .replaceAll("\0", "")
    .replace(/#.*|[\s\uFFFD:-]/g, "")
    .toLowerCase();
  return /^[\da-f]{64}$/.test(key) ? key : null;
}
