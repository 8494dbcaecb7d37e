import { expect, test } from "vitest";

import { Pages } from "./pages";

/** Mocks a paged list with `limit` names per page. The token is the last name of the previous page. */
function answer(names: string[], token: string | null, limit: number): [string[], string | null] {
  const from = token === null ? 0 : names.findIndex((name) => name > token);
  const items = from < 0 ? [] : names.slice(from, from + limit);
  const isLast = from < 0 || from + limit >= names.length;
  return [items, isLast ? null : (items.at(-1) ?? null)];
}

/** Loads all pages needed for rows `first..end`. Returns the number of reads. */
function look(pages: Pages<string>, names: string[], first: number, end: number, limit = 3): number {
  for (let reads = 0; ; reads += 1) {
    const request = pages.missing(first, end);
    if (!request) return reads;
    expect(reads).toBeLessThan(100);
    pages.put(request, ...answer(names, request.token, limit));
  }
}

const NAMES = ["a", "b", "c", "d", "e", "f", "g", "h"];

test("pages are loaded on demand", () => {
  const pages = new Pages<string>();
  expect(look(pages, NAMES, 0, 2)).toBe(1);
  expect(pages.complete).toBe(false);
  expect(look(pages, NAMES, 0, 3)).toBe(1);
  expect(pages.slice(2, 5)).toEqual(["c", "d", "e"]);
});

test("the list is complete once its last page is loaded", () => {
  const pages = new Pages<string>();
  expect(look(pages, NAMES, 0, 1000)).toBe(3);
  expect([pages.complete, pages.count]).toEqual([true, 8]);
  expect(pages.slice(6, 1000)).toEqual(["g", "h"]);
});

test("an empty list is complete after one read", () => {
  const pages = new Pages<string>();
  expect(look(pages, [], 0, 50)).toBe(1);
  expect([pages.complete, pages.count, pages.slice(0, 50)]).toEqual([true, 0, []]);
});

test("a change reloads only the visible pages", () => {
  const pages = new Pages<string>();
  look(pages, NAMES, 0, 1000);
  pages.expire();
  expect(pages.count).toBe(8);
  expect(look(pages, NAMES, 0, 2)).toBe(1);
  expect(look(pages, NAMES, 0, 2)).toBe(0);
});

test("a row that is inserted or removed shifts the pages after it", () => {
  const pages = new Pages<string>();
  look(pages, NAMES, 0, 1000);
  for (const names of [["a", "aa", ...NAMES.slice(1)], NAMES.slice(2), ["z"], NAMES]) {
    pages.expire();
    look(pages, names, 0, 1000);
    expect(pages.slice(0, 1000)).toEqual(names);
  }
});

test("a page is reloaded when the previous page's token changes", () => {
  const pages = new Pages<string>();
  look(pages, NAMES, 0, 1000);
  pages.expire();
  const shifted = ["a", "aa", ...NAMES.slice(1)];
  look(pages, shifted, 0, 1);
  expect(look(pages, shifted, 3, 5)).toBeGreaterThan(0);
  expect(pages.slice(0, 6)).toEqual(shifted.slice(0, 6));
});

test("a response to an outdated request is ignored", () => {
  const pages = new Pages<string>();
  look(pages, NAMES, 0, 1000);
  pages.put({ index: 1, token: "another" }, ["x"], null);
  expect(pages.slice(0, 1000)).toEqual(NAMES);
});
