// What a person may ask of a migration, as a form has it and as the request has it.

import type { Forecast, NewMigration } from "../api/types";

/** Numbers as text, as they are typed; empty: the cluster decides. */
export interface OptionsForm {
  pool: string;
  maxDowntimeMs: string;
  deadlineS: string;
  bandwidthMibS: string;
  streams: string;
  throttlePercent: string;
  compression: NonNullable<NewMigration["compression"]>;
  allowPostcopy: boolean;
  plaintext: boolean;
}

export const DEFAULTS: OptionsForm = {
  pool: "",
  maxDowntimeMs: "",
  deadlineS: "",
  bandwidthMibS: "",
  streams: "",
  throttlePercent: "",
  compression: "auto",
  allowPostcopy: false,
  plaintext: false,
};

/** Names only what was chosen, so that the cluster's own settings hold for the rest. */
export function requestOf(vm: string, to: string, form: OptionsForm): NewMigration {
  const number = (text: string) => (text.trim() === "" ? undefined : Number(text));
  const deadlineS = number(form.deadlineS);
  const chosen = {
    pool: form.pool || undefined,
    max_downtime_ms: number(form.maxDowntimeMs),
    deadline_ms: deadlineS === undefined ? undefined : deadlineS * 1000,
    bandwidth_mib_s: number(form.bandwidthMibS),
    streams: number(form.streams),
    max_throttle_percent: number(form.throttlePercent),
    compression: form.compression === DEFAULTS.compression ? undefined : form.compression,
    allow_postcopy: form.allowPostcopy || undefined,
    plaintext: form.plaintext || undefined,
  };
  const entries = Object.entries(chosen).filter(([, value]) => value !== undefined);
  return { vm, to, ...Object.fromEntries(entries) };
}

export interface Remedy {
  /** Continues "It would converge with …". */
  text: string;
  form: Partial<OptionsForm>;
}

/** What would make a migration converge that does not, each by itself. */
export function remedies({ converges, needed, post_copy_ms }: Forecast): Remedy[] {
  if (converges) return [];
  const found: Remedy[] = [];
  if (needed.throttle_percent !== null) {
    const percent = needed.throttle_percent;
    found.push({
      text: `vCPUs throttled by up to ${percent} % during the copy`,
      form: { throttlePercent: String(percent) },
    });
  }
  if (needed.max_downtime_ms !== null) {
    const ms = needed.max_downtime_ms;
    found.push({ text: `a blackout of up to ${ms} ms`, form: { maxDowntimeMs: String(ms) } });
  }
  if (post_copy_ms !== null) found.push({ text: "post-copy", form: { allowPostcopy: true } });
  return found;
}

/** Whether the form asks for at least what a remedy needs. */
export function isApplied({ form: remedy }: Remedy, form: OptionsForm): boolean {
  if (remedy.allowPostcopy) return form.allowPostcopy;
  if (remedy.throttlePercent !== undefined)
    return Number(form.throttlePercent) >= Number(remedy.throttlePercent);
  return Number(form.maxDowntimeMs) >= Number(remedy.maxDowntimeMs);
}
