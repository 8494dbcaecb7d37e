// A cache of cluster data, shared by all components and refreshed by events and polling. If a
// refresh fails, the old value stays visible together with the error, unless the object no longer exists.

import { signal, type Signal } from "@preact/signals";
import { useEffect } from "preact/hooks";

import { Alarm } from "../lib/alarm";
import { read, readAll, type ReadOptions } from "./client";
import { type ApiError, errorOf } from "./errors";
import { listen } from "./events";
import type { Inputs, Item, Last, ListRoute, Output, Route } from "./routes";

/** A data source and its refresh rules. */
export interface Source<T> {
  /** The cache key. */
  key: string;
  read: (signal: AbortSignal) => Promise<T>;
  /** Prefixes of event subjects that trigger a refresh, such as `vm/web` or `host/`. */
  about: readonly string[];
  /** Polling interval. Load and progress change without events. */
  everyMs: number;
}

export interface Live<T> {
  /** Null until the first successful read, and after the object was deleted. */
  value: T | null;
  /** Error of the last read. If set, `value` is stale. */
  error: ApiError | null;
  /** When `value` was read, Unix milliseconds. */
  readMs: number;
}

const NOTHING: Live<never> = { value: null, error: null, readMs: 0 };
/** Delay that batches a burst of events into one refresh. */
const GATHER_MS = 300;
/** How long unused entries stay cached, so that navigating back is fast. */
const KEEP_MS = 60_000;

export function one<R extends Route<"GET">>(
  route: R,
  inputs: Inputs<"GET", R>,
  about: readonly string[],
  everyMs: number,
): Source<Output<"GET", R>> {
  return {
    key: `${route} ${JSON.stringify(inputs)}`,
    read: async (signal) => (await read(route, ...([{ ...inputs, signal }] as Last<ReadOptions<R>>))).value,
    about,
    everyMs,
  };
}

export function list<R extends ListRoute>(
  route: R,
  inputs: Inputs<"GET", R>,
  about: readonly string[],
  everyMs: number,
): Source<Item<R>[]> {
  return {
    key: `${route} all ${JSON.stringify(inputs)}`,
    read: (signal) => readAll(route, { ...inputs, signal }),
    about,
    everyMs,
  };
}

class Entry<T> {
  readonly state: Signal<Live<T>> = signal(NOTHING);
  private everyMs = 0;
  private users = 0;
  private readonly alarm = new Alarm(() => void this.refresh());
  private reading: AbortController | null = null;
  private again = false;

  constructor(private readonly source: Source<T>) {}

  /** Subscribes a component. Returns the function that unsubscribes. */
  use(everyMs: number): () => void {
    entries.set(this.source.key, this);
    this.everyMs = everyMs;
    this.users += 1;
    this.schedule(0);
    return () => {
      this.users -= 1;
      if (this.users > 0) return;
      this.alarm.clear();
      this.reading?.abort();
      setTimeout(() => {
        if (this.users === 0 && entries.get(this.source.key) === this) entries.delete(this.source.key);
      }, KEEP_MS);
    };
  }

  concerns(subject: string): boolean {
    return this.source.about.some((beginning) => subject.startsWith(beginning));
  }

  /** Schedules a refresh within `inMs`. Repeated calls do not postpone it. */
  schedule(inMs: number): void {
    if (this.users > 0) this.alarm.set(inMs);
  }

  async refresh(): Promise<void> {
    if (this.reading) {
      this.again = true;
      return;
    }
    // Skip refreshes while the tab is hidden. All entries refresh when it becomes visible.
    if (document.hidden && this.state.peek().value !== null) return;
    const reading = new AbortController();
    this.reading = reading;
    try {
      const value = await this.source.read(reading.signal);
      this.state.value = { value, error: null, readMs: Date.now() };
    } catch (error) {
      if (!reading.signal.aborted) {
        const problem = errorOf(error);
        this.state.value = { ...(problem.status === 404 ? NOTHING : this.state.value), error: problem };
      }
    }
    this.reading = null;
    const soon = this.again;
    this.again = false;
    this.schedule(soon ? GATHER_MS : this.everyMs);
  }
}

const entries = new Map<string, Entry<unknown>>();

function entryOf<T>(source: Source<T>): Entry<T> {
  const known = entries.get(source.key) as Entry<T> | undefined;
  if (known) return known;
  const entry = new Entry(source);
  entries.set(source.key, entry);
  return entry;
}

/** Subscribes to `source` while the component is mounted. A null source gives a null value. */
export function useLive<T>(source: Source<T> | null): Live<T> {
  const entry = source && entryOf(source);
  const everyMs = source?.everyMs ?? 0;
  useEffect(() => entry?.use(everyMs), [entry, everyMs]);
  return entry ? entry.state.value : NOTHING;
}

/** Prefetches `source` for a component that is about to render. */
export function readAhead(source: Source<unknown>): void {
  void entryOf(source).refresh();
}

/** Refreshes the data about `subjects` after a change by this page, without waiting for its event. */
export function touch(...subjects: string[]): void {
  for (const entry of entries.values()) {
    if (subjects.some((subject) => entry.concerns(subject))) entry.schedule(0);
  }
}

/** Clears the cache, so that the next user sees no data of the previous user. */
export function forgetAll(): void {
  entries.clear();
}

function everything(): void {
  for (const entry of entries.values()) entry.schedule(GATHER_MS);
}

listen({
  events: (events) => {
    for (const entry of entries.values()) {
      if (events.some(({ subject }) => entry.concerns(subject))) entry.schedule(GATHER_MS);
    }
  },
  gap: everything,
});

document.addEventListener("visibilitychange", () => {
  if (!document.hidden) everything();
});
