// Filters and summaries of the audit log.

import type { AuditRecord } from "../api/types";

type Outcome = Pick<AuditRecord, "subject" | "error" | "changes" | "omitted_changes" | "unchanged">;

/** The subjects that have no kind before their name. */
const BARE_SUBJECTS = ["", "policy"];

/** The caller as the log records it. The page shows users without their prefix, so a bare name is a user's. */
export function callerFilter(typed: string): string {
  const name = typed.trim().toLowerCase();
  return name === "" || name.includes("/") ? name : `user/${name}`;
}

/** The subject as the log records it. A bare name is a VM's. */
export function subjectFilter(typed: string): string {
  const name = typed.trim();
  return BARE_SUBJECTS.includes(name) || name.includes("/") ? name : `vm/${name.toLowerCase()}`;
}

export function resultOf({ error, unchanged }: Outcome) {
  if (error) return { tone: "warn", word: "refused" } as const;
  return unchanged
    ? ({ tone: "off", word: "no change" } as const)
    : ({ tone: "good", word: "done" } as const);
}

/** An old or new value. Null: the field or the object did not exist. */
export function valueText(value: string | null): string {
  return value === "" ? "(empty)" : (value ?? "–");
}

/** The name of a changed field, with its object unless that is the record's own. */
export function fieldName(record: Outcome, { subject, field }: Outcome["changes"][number]): string {
  return subject === record.subject || subject === "" ? field : `${subject} ${field}`;
}

/** The refusal or the changes of a record, in one line. */
export function summaryOf(record: Outcome): string {
  if (record.error) return record.error.message;
  const parts = record.changes.map(
    (change) => `${fieldName(record, change)}: ${valueText(change.old)} → ${valueText(change.new)}`,
  );
  if (record.omitted_changes > 0) parts.push(`${record.omitted_changes} more`);
  return parts.join("; ");
}
