// Converts a migration policy between form values and requests.

import type { MigrationPolicy, MigrationPolicyChange } from "../api/types";

/** Migration policy form. Numbers are kept as typed text; an empty field inherits its value. */
export interface PolicyForm {
  maxDowntimeMs: string;
  throttlePercent: string;
  bandwidthMibS: string;
  postcopy: "" | "allowed" | "forbidden";
}

export const INHERITED: PolicyForm = {
  maxDowntimeMs: "",
  throttlePercent: "",
  bandwidthMibS: "",
  postcopy: "",
};

export function policyForm(policy: MigrationPolicy): PolicyForm {
  const postcopy = policy.allow_postcopy ? "allowed" : "forbidden";
  return {
    maxDowntimeMs: String(policy.max_downtime_ms ?? ""),
    throttlePercent: String(policy.max_throttle_percent ?? ""),
    bandwidthMibS: String(policy.bandwidth_mib_s ?? ""),
    postcopy: policy.allow_postcopy === null ? "" : postcopy,
  };
}

export function policyOf(form: PolicyForm): MigrationPolicy {
  const number = (text: string) => (text.trim() === "" ? null : Number(text));
  return {
    max_downtime_ms: number(form.maxDowntimeMs),
    max_throttle_percent: number(form.throttlePercent),
    bandwidth_mib_s: number(form.bandwidthMibS),
    allow_postcopy: form.postcopy === "" ? null : form.postcopy === "allowed",
  };
}

/** Returns the request fields for the changed policy settings; empty if nothing has changed. */
export function policyChange(
  before: MigrationPolicy,
  form: PolicyForm,
): { migration_policy?: MigrationPolicyChange } {
  const entries = Object.entries(policyOf(form));
  const changed = entries.filter(([key, value]) => value !== before[key as keyof MigrationPolicy]);
  return changed.length > 0 ? { migration_policy: Object.fromEntries(changed) } : {};
}

/** Describes the fields that are set; empty if none is set. */
export function policyInWords(policy: MigrationPolicy): string {
  const { max_downtime_ms: ms, max_throttle_percent: percent, bandwidth_mib_s: mibS } = policy;
  const parts = [
    ms !== null && `blackout up to ${ms} ms`,
    percent !== null && (percent === 0 ? "no throttle" : `throttle up to ${percent} %`),
    policy.allow_postcopy !== null && (policy.allow_postcopy ? "post-copy allowed" : "no post-copy"),
    mibS !== null && (mibS === 0 ? "no bandwidth limit" : `up to ${mibS} MiB/s`),
  ];
  return parts.filter(Boolean).join(", ");
}
