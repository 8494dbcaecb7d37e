// Converts the migration options form into a request.

import type { Forecast, NewMigration } from "../api/types";
import { INHERITED, type PolicyForm, policyOf } from "./migration-policy";

/** Migration options form. Numbers are kept as typed text; an empty field lets the cluster decide. */
export interface OptionsForm extends PolicyForm {
  pool: string;
  deadlineS: string;
  streams: string;
  compression: NonNullable<NewMigration["compression"]>;
  plaintext: boolean;
}

export const DEFAULTS: OptionsForm = {
  ...INHERITED,
  pool: "",
  deadlineS: "",
  streams: "",
  compression: "auto",
  plaintext: false,
};

export type MigrationOptions = Omit<NewMigration, "vm" | "to" | "upgrade" | "balancing">;

export function requestOf(vm: string, to: string, form: OptionsForm): NewMigration {
  return { vm, to, ...optionsOf(form) };
}

/** Returns only the chosen options, so that the migration policies supply the rest. */
export function optionsOf(form: OptionsForm): MigrationOptions {
  const number = (text: string) => (text.trim() === "" ? undefined : Number(text));
  const deadlineS = number(form.deadlineS);
  const chosen = {
    pool: form.pool || undefined,
    ...policyOf(form),
    deadline_ms: deadlineS === undefined ? undefined : deadlineS * 1000,
    streams: number(form.streams),
    compression: form.compression === DEFAULTS.compression ? undefined : form.compression,
    plaintext: form.plaintext || undefined,
  };
  const entries = Object.entries(chosen).filter(([, value]) => value !== undefined && value !== null);
  return Object.fromEntries(entries);
}

export interface Remedy {
  /** Description of the remedy, shown after "It would converge with". */
  text: string;
  form: Partial<OptionsForm>;
}

/** Option changes that would each make a non-converging migration converge. */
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
  if (post_copy_ms !== null) found.push({ text: "post-copy", form: { postcopy: "allowed" } });
  return found;
}
