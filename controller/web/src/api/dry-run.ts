// Changes that a dialog tries out before it sends them.
//
// A preview cannot make the change: it gets only drafts, which are plain data, and sends them only below `/dry-run`.

import { forEach } from "../lib/each";
import { change, type ChangeOptions, type Draft, dryRun } from "./client";
import { type ApiError, errorOf, needsUpgrade } from "./errors";
import type { Inputs, Last, Method, Output, Route } from "./routes";
import type { DryRunResult, SideEffect } from "./types";
import { warningsOf } from "./warnings";

/** Maximum number of a bulk action's changes that are tried out. Each makes the leader copy its state. */
export const DRAFTS_MAX = 50;
/** Concurrent dry runs. Browsers have six connections, and the confirmed change needs one. */
const PARALLEL = 2;
/** A valid password that nobody knows. */
const STAND_IN_PASSWORD = crypto.randomUUID();

export interface Prepared<T = unknown> {
  draft: Draft;
  /** Makes the change. */
  send: (options?: ChangeOptions) => Promise<T>;
}

/** Like `change`, but sends nothing yet. Only for routes that have a dry run; `operations.test.ts` checks that. */
export function prepare<M extends Exclude<Method, "GET">, R extends Route<M>>(
  method: M,
  route: R,
  ...[inputs]: Last<Inputs<M, R>>
): Prepared<Output<M, R>> {
  const { path, query, body }: Omit<Draft, "method" | "route"> = inputs ?? {};
  return {
    draft: { method, route, path, query, body: withoutSecrets(body) },
    send: (options) =>
      change(method, route, ...([{ ...inputs, ...options }] as Last<Inputs<M, R> & ChangeOptions>)),
  };
}

/** Secrets leave the browser only when the user confirms. A new password ends sessions, so it gets a stand-in. */
function withoutSecrets(body: unknown): unknown {
  if (body === undefined) return undefined;
  const { password, cloud_init } = body as { password?: unknown; cloud_init?: object | null };
  return {
    ...body,
    ...(Boolean(password) && { password: STAND_IN_PASSWORD }),
    ...(cloud_init && { cloud_init: { ...cloud_init, user_data: undefined, network_config: undefined } }),
  };
}

/** The combined answers to the dry runs of some changes. */
export interface Outlook {
  effects: SideEffect[];
  warnings: string[];
  refusals: { draft: Draft; error: ApiError }[];
  changes: DryRunResult["changes"];
  /** Whether an empty `effects` means that there are none. Older controllers and feature levels do not tell. */
  listsEffects: boolean;
  /** Why a dry run got no usable answer. The remaining ones were not sent. */
  failure: ApiError | null;
}

/** Sends each draft as a dry run, once. */
export async function tryOut(drafts: readonly Draft[], signal: AbortSignal): Promise<Outlook> {
  const found: Outlook = {
    effects: [],
    warnings: [],
    refusals: [],
    changes: [],
    listsEffects: true,
    failure: null,
  };
  const ending = new AbortController();
  const ask = async (draft: Draft) => {
    const result = await dryRun(draft, signal);
    const { changes, unchanged } = result.dry_run;
    for (const effect of result.side_effects ?? []) merge(found.effects, effect);
    if (draft.method !== "DELETE") found.warnings.push(...warningsOf(result));
    found.changes.push(...changes);
    // Only feature levels that find side effects list changes.
    found.listsEffects &&= unchanged || changes.length > 0;
  };
  const note = (draft: Draft, error: ApiError) => {
    if (isRefusal(error)) return void found.refusals.push({ draft, error });
    found.listsEffects = false;
    if (!hasNoDryRun(error)) found.failure = error;
    ending.abort();
  };
  await forEach(
    drafts,
    PARALLEL,
    ask,
    ({ item, error }) => error !== null && note(item, errorOf(error)),
    AbortSignal.any([signal, ending.signal]),
  );
  return found;
}

/** Adds `effect`, or only its subjects if `all` has its message already. */
function merge(all: SideEffect[], effect: SideEffect): void {
  const known = all.find(({ message }) => message === effect.message);
  if (!known) return void all.push(effect);
  const added = effect.subjects.filter((subject) => !known.subjects.includes(subject));
  known.subject_count += effect.subject_count - effect.subjects.length + added.length;
  known.subjects.push(...added);
}

/** Whether the controller or its leader is too old, or the change must ask an outside system. */
function hasNoDryRun(error: ApiError): boolean {
  return error.code === "no_dry_run" || error.code === "route_not_found" || needsUpgrade(error);
}

/** Whether the cluster would refuse the change itself. A proxy's own errors have the code `internal`. */
function isRefusal(error: ApiError): boolean {
  const isAboutChange = error.status >= 400 && error.status < 500 && ![401, 408, 429].includes(error.status);
  return isAboutChange && error.code !== "internal" && !hasNoDryRun(error);
}
