// Formats the backup status of VMs, and converts retention settings and recovery keys.

import type { BackupRetention, BackupStatus } from "../api/types";
import { bytes } from "./format";
import type { Tone } from "./states";

export const PERIODS = ["last", "hourly", "daily", "weekly", "monthly", "yearly"] as const;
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
export function backupState(status: Standing & Pick<BackupStatus, "policies">): { tone: Tone; word: string } {
  const states = problemsOf(status).map(({ kind }) => problemState(kind));
  const worst = states.find(({ tone }) => tone === "bad") ?? states[0];
  if (worst) return worst;
  if (!status.last_good) return { tone: "warn", word: "no backup" };
  // Nothing renews a backup without a policy, however old it is.
  return status.policies.length > 0 ? { tone: "good", word: "ok" } : { tone: "off", word: "manual" };
}

/** Formats retention settings: `daily=7, monthly=12`. */
export function retentionText(keep: BackupRetention): string {
  const rules = PERIODS.filter((period) => keep[period] > 0).map((period) => `${period}=${keep[period]}`);
  return rules.join(", ") || "all backups";
}

/** The number of backups to keep for each period, as typed. */
export type RetentionForm = Partial<Record<(typeof PERIODS)[number], string>>;

export function retentionForm(keep: Partial<BackupRetention>): RetentionForm {
  return Object.fromEntries(
    PERIODS.filter((period) => keep[period]).map((period) => [period, String(keep[period])]),
  );
}

/** Null if the form has no count. */
export function retentionOf(form: RetentionForm): Partial<BackupRetention> | null {
  const kept = PERIODS.map((period) => [period, Number(form[period])] as const).filter(
    ([, count]) => count > 0,
  );
  return kept.length > 0 ? Object.fromEntries(kept) : null;
}

export function newRecoveryKey(): string {
  const bytes = crypto.getRandomValues(new Uint8Array(KEY_BYTES));
  return Array.from(bytes, (byte) => byte.toString(16).padStart(2, "0")).join("");
}

/** The key in the text of a key file, which may have groups and comments; null if it has none. */
export function parseRecoveryKey(text: string): string | null {
  const key = text.replace(/#.*|[\s:-]/g, "").toLowerCase();
  return /^[\da-f]{64}$/.test(key) ? key : null;
}
