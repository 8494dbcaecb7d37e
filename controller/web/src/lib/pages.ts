// A long list that is read page by page, each with the token that the page before it gave.
//
// When something has changed, all pages are out of date, but stay on show: those that are looked at are read again. A page that
// grew or shrank gives another token for the one after it, which is then out of date too.

interface PageState<T> {
  /** Null: the first. */
  token: string | null;
  items: T[];
  next: string | null;
  fresh: boolean;
}

export interface PageRequest {
  index: number;
  token: string | null;
}

export class Pages<T> {
  private pages: PageState<T>[] = [];

  /** Rows that are there. */
  get count(): number {
    return this.pages.reduce((sum, page) => sum + page.items.length, 0);
  }

  /** Whether these are all rows. */
  get complete(): boolean {
    const last = this.pages.at(-1);
    return last?.next === null;
  }

  /** The rows `first..end`, as far as they are there. */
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

  /** What to read next for somebody who looks at the rows `first..end`; null: nothing. */
  missing(first: number, end: number): PageRequest | null {
    let start = 0;
    for (const [index, page] of this.pages.entries()) {
      const pageEnd = start + page.items.length;
      // An empty page lies between two rows; it is looked at with the row before it.
      const looked = start < end && Math.max(pageEnd, start + 1) > first;
      if (looked && !page.fresh) return { index, token: page.token };
      start = pageEnd;
    }
    if (this.complete || end < start) return null;
    return { index: this.pages.length, token: this.pages.at(-1)?.next ?? null };
  }

  /** Takes the answer to `request`. An answer to a question that is no longer asked is dropped. */
  put(request: PageRequest, items: T[], next: string | null): void {
    const { index, token } = request;
    const expected = index === 0 ? null : this.pages[index - 1]?.next;
    if (index > this.pages.length || token !== expected) return;
    this.pages[index] = { token, items, next, fresh: true };
    const after = this.pages[index + 1];
    if (next === null) this.pages.length = index + 1;
    else if (after && after.token !== next) this.pages[index + 1] = { ...after, token: next, fresh: false };
  }

  /** Something has changed, nobody knows where. */
  expire(): void {
    this.pages = this.pages.map((page) => ({ ...page, fresh: false }));
  }
}
