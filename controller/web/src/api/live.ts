// What pages show of the cluster: read once for all parts of a page, kept up to date by events and now and then without one, and
// kept on show, marked with its error, while it cannot be read.

import { signal, type Signal } from "@preact/signals";
import { useEffect } from "preact/hooks";

import { Alarm } from "../lib/alarm";
import { type Answer, read, readAll, type ReadOptions } from "./client";
import { type ApiError, errorOf } from "./errors";
import { listen } from "./events";
import type { Inputs, Item, Last, ListRoute, Output, Route } from "./routes";

/** Something to read, and when to read it again. */
export interface Source<T> {
  /** One entry in the cache. */
  key: string;
  read: (signal: AbortSignal) => Promise<Answer<T>>;
  /** Beginnings of the subjects of events after which it may be another: `vm/web`, `host/`. */
  about: readonly string[];
  /** Read it so often anyway: loads and progress make no events. */
  everyMs: number;
}

export interface Live<T> {
  /** Null until it was read once. */
  value: T | null;
  etag: string | null;
  /** Why it could not be read the last time; `value` is from before then. */
  error: ApiError | null;
  /** When `value` was read, Unix milliseconds. */
  readMs: number;
}

const NOTHING: Live<never> = { value: null, etag: null, error: null, readMs: 0 };
/** Many events come at once; what they are about is read once for them. */
const GATHER_MS = 300;
/** What nobody looks at stays for a quick way back. */
const KEEP_MS = 60_000;

export function one<R extends Route<"GET">>(
  route: R,
  inputs: Inputs<"GET", R>,
  about: readonly string[],
  everyMs: number,
): Source<Output<"GET", R>> {
  return {
    key: `${route} ${JSON.stringify(inputs)}`,
    read: (signal) => read(route, ...([{ ...inputs, signal }] as Last<ReadOptions<R>>)),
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
    read: async (signal) => ({ value: await readAll(route, { ...inputs, signal }), etag: null }),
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

  /** For a part of a page, until it calls what this gives. */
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

  /** Reads it in `inMs` at the latest, however often it is asked for. */
  schedule(inMs: number): void {
    if (this.users > 0) this.alarm.set(inMs);
  }

  async refresh(): Promise<void> {
    if (this.reading) {
      this.again = true;
      return;
    }
    // Somebody who comes back to the window has everything read again.
    if (document.hidden && this.state.peek().value !== null) return;
    const reading = new AbortController();
    this.reading = reading;
    try {
      const { value, etag } = await this.source.read(reading.signal);
      this.state.value = { value, etag, error: null, readMs: Date.now() };
    } catch (error) {
      if (!reading.signal.aborted) {
        this.state.value = { ...this.state.value, error: errorOf(error) };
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

/** The current value of `source`, for as long as the component is there; nothing without one. */
export function useLive<T>(source: Source<T> | null): Live<T> {
  const entry = source && entryOf(source);
  const everyMs = source?.everyMs ?? 0;
  useEffect(() => entry?.use(everyMs), [entry, everyMs]);
  return entry ? entry.state.value : NOTHING;
}

/** Reads `source` now, for a part of a page that is about to be drawn. */
export function readAhead(source: Source<unknown>): void {
  void entryOf(source).refresh();
}

/** Reads again what is shown about `subject`, after a change that this page made: its event may be late. */
export function touch(...subjects: string[]): void {
  for (const entry of entries.values()) {
    if (subjects.some((subject) => entry.concerns(subject))) entry.schedule(0);
  }
}

/** For another user: nothing of the one before is shown. */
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
