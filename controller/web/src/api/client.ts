// Requests to the controller that served the page. It passes them on to the leader.

import { signal } from "@preact/signals";

import { backoffMs } from "../lib/backoff";
import { filled, withQuery } from "../lib/path";
import { MAY_NEED_REWORDING, rewordRemedies } from "../lib/remedies";
import { ApiError, cancelled, errorFrom, unreachable } from "./errors";
import {
  BASE,
  type Inputs,
  type Item,
  type Last,
  type ListRoute,
  type Method,
  type Output,
  type Route,
} from "./routes";
import { noteSideEffects } from "./side-effects";
import { noteSent, submissionSignal } from "./submission";
import type { CopyProgress, DryRunResult, Page, SideEffect } from "./types";

const DRY_RUN = "/dry-run";
const READ_TIMEOUT_MS = 15_000;
/** The leader reads the backup stores for up to 50 s before it answers. */
const STORES_TIMEOUT_MS = 60_000;
/** How long a change is retried: long enough for a leader election, as in `ctl`. */
const PATIENCE_MS = 20_000;

export type ReadOptions<R> = Inputs<"GET", R> & { signal?: AbortSignal };

/** Request options without their route-specific types, for use after type checking. */
interface Untyped {
  path?: object | undefined;
  query?: object | undefined;
  body?: unknown;
  signal?: AbortSignal;
}

export interface Answer<T> {
  value: T;
  etag: string | null;
}

/** When requests began to get no response, in Unix milliseconds; null if the last request got a response. */
export const silentSinceMs = signal<number | null>(null);

/** HTTP statuses that a proxy returns when the controller is unreachable. */
const NO_CONTROLLER = [502, 504];

/** Counts "unauthenticated" responses, so that an expired session is detected. */
export const refusals = signal(0);

/** Sends a GET request. */
export function read<R extends Route<"GET">>(
  route: R,
  ...[options]: Last<ReadOptions<R>>
): Promise<Answer<Output<"GET", R>>> {
  return get(route, options);
}

/** Reads one page of a list. A null `token` selects the first page. */
export async function readPage<R extends ListRoute>(
  route: R,
  options: ReadOptions<R>,
  limit: number,
  token: string | null,
): Promise<Page<Item<R>>> {
  const given: Untyped = options;
  const query = { ...given.query, limit, page_token: token };
  return (await get<Page<Item<R>>>(route, { ...given, query })).value;
}

/** Reads all pages of a list. For lists that the cluster limits to a few thousand entries. */
export async function readAll<R extends ListRoute>(route: R, options: ReadOptions<R>): Promise<Item<R>[]> {
  const items: Item<R>[] = [];
  let token: string | null = null;
  do {
    const page: Page<Item<R>> = await readPage(route, options, 1000, token);
    items.push(...page.items);
    token = page.next_page;
  } while (token !== null);
  return items;
}

export interface RetryOptions {
  /** How long to wait for a leader, or for any answer. */
  patienceMs?: number;
  /**
   * Aborts the request and ends the retries. This cancels an import, but any other change that was sent may still be
   * applied. Default: the signal of the dialog that is being submitted.
   */
  signal?: AbortSignal;
}

/** Repeats `attempt` while there is no leader or no response. */
export async function withRetries<T>(
  attempt: (signal: AbortSignal) => Promise<T>,
  { patienceMs = PATIENCE_MS, signal = submissionSignal() }: RetryOptions = {},
): Promise<T> {
  const begun = performance.now();
  for (let failures = 1; !signal.aborted; failures += 1) {
    try {
      return await attempt(signal);
    } catch (error) {
      const pauseMs = backoffMs(failures);
      const mayRepeat = error instanceof ApiError && error.passing;
      if (!mayRepeat || performance.now() + pauseMs - begun > patienceMs) throw error;
      await pause(pauseMs, signal);
    }
  }
  throw cancelled();
}

/** Waits for `ms`, or until `signal` fires. */
function pause(ms: number, signal: AbortSignal): Promise<void> {
  return new Promise((resolve) => {
    if (signal.aborted) resolve();
    signal.addEventListener("abort", () => resolve());
    setTimeout(resolve, ms);
  });
}

export interface ChangeOptions extends RetryOptions {
  /** ETag that the change is based on. Prevents overwriting a concurrent change. */
  ifMatch?: string | null;
  /** ID of the operation that the change is a step of. */
  operation?: string | null;
}

/**
 * Sends a change, and retries while there is no leader or no response. An idempotency key makes the
 * cluster apply the change only once.
 */
export async function change<M extends Exclude<Method, "GET">, R extends Route<M>>(
  method: M,
  route: R,
  ...[options]: Last<Inputs<M, R> & ChangeOptions>
): Promise<Output<M, R>> {
  const given: Untyped & ChangeOptions = options ?? {};
  const { body, ifMatch, operation } = given;
  const headers: Record<string, string> = { "Idempotency-Key": crypto.randomUUID() };
  if (body !== undefined) headers["Content-Type"] = "application/json";
  if (ifMatch) headers["If-Match"] = ifMatch;
  if (operation) headers["Drover-Operation"] = operation;
  const init = { method, headers, body: body === undefined ? null : JSON.stringify(body) };
  const answer = await withRetries((signal) => {
    if (!given.signal) noteSent();
    return exchange<Output<M, R>>(addressOf(route, given), { ...init, signal }, noteSideEffects);
  }, given);
  return answer.value;
}

/** The request of a change, as plain data. */
export interface Draft extends Omit<Untyped, "signal"> {
  method: Exclude<Method, "GET">;
  route: string;
}

/** The keys that the results of all dry runs have. */
interface Tried {
  dry_run: DryRunResult;
  side_effects?: SideEffect[];
}

/** Asks what a change would do, without retries. A controller that has no dry runs does not know the address. */
export async function dryRun(draft: Draft, cancel: AbortSignal): Promise<Tried> {
  const { value } = await exchange<Partial<Tried> | null>(addressOf(DRY_RUN + draft.route, draft), {
    method: draft.method,
    headers: draft.body === undefined ? {} : { "Content-Type": "application/json" },
    body: draft.body === undefined ? null : JSON.stringify(draft.body),
    // A redirect could lead to the real change.
    redirect: "error",
    signal: AbortSignal.any([cancel, AbortSignal.timeout(READ_TIMEOUT_MS)]),
  });
  if (!value?.dry_run) throw new ApiError("The answer is not that of a dry run", "internal", 200);
  return { ...value, dry_run: value.dry_run };
}

/** Uploads a file without retries. `fetch` cannot report the progress of an upload. */
export async function upload<R extends Route<"POST">>(
  route: R,
  options: Omit<Inputs<"POST", R>, "body"> & { signal: AbortSignal },
  file: Blob,
  onProgress: (progress: CopyProgress) => void,
): Promise<Output<"POST", R>> {
  options.signal.throwIfAborted();
  const request = new XMLHttpRequest();
  request.upload.onprogress = ({ loaded }) => onProgress({ bytes_done: loaded, bytes_total: file.size });
  request.open("POST", addressOf(route, options));
  request.setRequestHeader("Content-Type", "application/octet-stream");
  options.signal.addEventListener("abort", () => request.abort());
  await new Promise((resolve) => {
    request.onloadend = resolve;
    request.send(file);
  });
  if (request.status === 0) throw new ApiError("The upload was interrupted; try again", "unreachable");
  noteSideEffects(parse(request.responseText));
  if (request.status !== 200) throw refusal(request.status, request.responseText);
  return parse(request.responseText) as Output<"POST", R>;
}

/** Downloads a file into memory. Unlike a link, this lets the page show an error. */
export async function readFile(route: Route<"GET">): Promise<Blob> {
  const lost = () => Promise.reject(unreachable());
  const response = await fetch(BASE + route, { cache: "no-store" }).catch(lost);
  if (!response.ok) throw refusal(response.status, await response.text().catch(lost));
  return response.blob().catch(lost);
}

function addressOf(route: string, { path, query }: Untyped): string {
  return withQuery(BASE + filled(route, { ...path }), { ...query });
}

function get<T>(route: string, options: Untyped = {}): Promise<Answer<T>> {
  const timeout = AbortSignal.timeout(route === "/backups" ? STORES_TIMEOUT_MS : READ_TIMEOUT_MS);
  const signal = options.signal ? AbortSignal.any([options.signal, timeout]) : timeout;
  return exchange(addressOf(route, options), { signal });
}

/** `onBody` gets the JSON of any response, also that of an error. */
async function exchange<T>(
  url: string,
  init: RequestInit,
  onBody?: (body: unknown) => void,
): Promise<Answer<T>> {
  let response: Response;
  let text: string;
  try {
    // Without "no-store", browsers serialize requests for one URL in case the response is cacheable.
    response = await fetch(url, { cache: "no-store", ...init });
    text = await response.text();
  } catch {
    // A request aborted by leaving the page does not mean that the controller is unreachable.
    if (!(init.signal?.aborted && !isTimeout(init.signal))) silentSinceMs.value ??= Date.now();
    throw unreachable();
  }
  if (NO_CONTROLLER.includes(response.status)) {
    silentSinceMs.value ??= Date.now();
    throw unreachable();
  }
  silentSinceMs.value = null;
  const value = parse(text);
  onBody?.(value);
  if (!response.ok) throw refusal(response.status, text);
  return { value: value as T, etag: response.headers.get("ETag") };
}

function refusal(status: number, text: string): ApiError {
  if (status === 401) refusals.value += 1;
  return errorFrom(status, parse(text));
}

function isTimeout({ reason }: AbortSignal): boolean {
  return reason instanceof DOMException && reason.name === "TimeoutError";
}

function parse(text: string): unknown {
  try {
    // A reviver makes the parsing of a long list several times slower.
    return text === "" ? null : JSON.parse(text, MAY_NEED_REWORDING.test(text) ? rewordRemedies : undefined);
  } catch {
    return null;
  }
}
