// A long list that is read page by page, each with the token that the page before it gave.
//
// A change marks all pages as stale. They stay on screen, and the visible ones are reloaded. If a
// reloaded page returns a different token, the next page becomes stale too.

interface PageState<T> {
  /** The page token; null for the first page. */
  token: string | null;
  items: T[];
  next: string | null;
  fresh: boolean;
}

export interface PageRequest {
  index: number;
  token: string | null;
}

/** Consecutive rows of a list. */
export interface Part<T> {
  /** The row before `items`; undefined at the beginning of the list. */
  after?: T | undefined;
  items: readonly T[];
  /** Whether the list ends with `items`. */
  isLast: boolean;
}

export class Pages<T> {
  private pages: PageState<T>[] = [];

  /** Number of loaded rows. */
  get count(): number {
    return this.pages.reduce((sum, page) => sum + page.items.length, 0);
  }

  /** Whether all rows are loaded. */
  get complete(): boolean {
    const last = this.pages.at(-1);
    return last?.next === null;
  }

  /** The loaded rows within `first..end`. */
  slice(first: number, end: number): T[] {
    const rows: T[] = [];
    let start = 0;
    for (const { items } of this.pages) {
      if (start < end && start + items.length > first) {
        rows.push(...items.slice(Math.max(0, first - start), end - start));
      }
      start += items.length;
    }
    return rows;
  }

  /** The next page to load for rows `first..end`; null if none is needed. */
  missing(first: number, end: number): PageRequest | null {
    let start = 0;
    for (const [index, page] of this.pages.entries()) {
      const pageEnd = start + page.items.length;
      // Treat an empty page as one row high, so that it can count as visible.
      const looked = start < end && Math.max(pageEnd, start + 1) > first;
      if (looked && !page.fresh) return { index, token: page.token };
      start = pageEnd;
    }
    if (this.complete || end < start) return null;
    return { index: this.pages.length, token: this.pages.at(-1)?.next ?? null };
  }

  /** Stores the response to `request`, unless the request is outdated. */
  put(request: PageRequest, items: T[], next: string | null): void {
    const { index, token } = request;
    const expected = index === 0 ? null : this.pages[index - 1]?.next;
    if (index > this.pages.length || token !== expected) return;
    this.pages[index] = { token, items, next, fresh: true };
    const after = this.pages[index + 1];
    if (next === null) this.pages.length = index + 1;
    else if (after && after.token !== next) this.pages[index + 1] = { ...after, token: next, fresh: false };
  }

  /** The fresh pages, each with the part of the list that it covers. */
  freshParts(): Part<T>[] {
    let after: T | undefined;
    return this.pages.flatMap(({ items, next, fresh }) => {
      const part = { after, items, isLast: next === null };
      after = items.at(-1) ?? after;
      return fresh ? [part] : [];
    });
  }

  /** Marks all pages as stale. */
  expire(): void {
    this.pages = this.pages.map((page) => ({ ...page, fresh: false }));
  }
}
