// A long list that loads pages on scroll and keeps the visible rows up to date.

import { signal } from "@preact/signals";
import { useEffect, useState } from "preact/hooks";

import { Alarm } from "../lib/alarm";
import { Pages } from "../lib/pages";
import type { Range } from "../lib/rows";
import { readPage } from "./client";
import { type ApiError, errorOf } from "./errors";
import { listen } from "./events";
import type { Inputs, Item, ListRoute } from "./routes";

const PAGE_ROWS = 200;
/** Throttles refreshes, so that a burst of events (as from a lost host) causes few requests. */
const REFRESH_MS = 1000;
const POLL_MS = 15_000;

export class PagedList<R extends ListRoute> {
  /** Incremented when the list changes. */
  readonly version = signal(0);
  readonly error = signal<ApiError | null>(null);
  readonly pages = new Pages<Item<R>>();
  private range: Range = { first: 0, end: 1 };
  private stopped = new AbortController();
  private reading = false;

  constructor(
    private readonly route: R,
    private readonly inputs: Inputs<"GET", R>,
    private readonly about: string,
  ) {}

  /** Loads the missing or stale rows in `range`. */
  readonly look = (range: Range): void => {
    this.range = range;
    void this.fill();
  };

  /** Reads the visible rows again. */
  refresh(): void {
    this.pages.expire();
    void this.fill();
  }

  /** Subscribes to changes. Returns the function that unsubscribes. */
  follow(): () => void {
    this.stopped = new AbortController();
    const refresh = new Alarm(() => {
      if (!document.hidden) this.refresh();
      refresh.set(POLL_MS);
    });
    refresh.set(POLL_MS);
    void this.fill();
    const deafen = listen({
      events: (events) => {
        if (events.some(({ subject }) => subject.startsWith(this.about))) refresh.set(REFRESH_MS);
      },
      gap: () => refresh.set(REFRESH_MS),
    });
    return () => {
      deafen();
      refresh.clear();
      this.stopped.abort();
    };
  }

  private async fill(): Promise<void> {
    if (this.reading) return;
    this.reading = true;
    const { signal } = this.stopped;
    try {
      for (;;) {
        const request = this.pages.missing(this.range.first, this.range.end);
        if (!request) break;
        const page = await readPage(this.route, { ...this.inputs, signal }, PAGE_ROWS, request.token);
        this.pages.put(request, page.items, page.next_page);
        this.error.value = null;
        this.version.value += 1;
      }
    } catch (error) {
      if (!signal.aborted) this.error.value = errorOf(error);
    }
    this.reading = false;
  }
}

/** A list that stays up to date while the component is mounted. Change its `key` to change `inputs`. */
export function usePagedList<R extends ListRoute>(
  route: R,
  inputs: Inputs<"GET", R>,
  about: string,
): PagedList<R> {
  const [list] = useState(() => new PagedList(route, inputs, about));
  useEffect(() => list.follow(), [list]);
  return list;
}
