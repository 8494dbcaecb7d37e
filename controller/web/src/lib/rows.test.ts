import { expect, test } from "vitest";

import { visibleRows } from "./rows";

test("the range covers the visible rows plus a margin", () => {
  expect(visibleRows(0, 300, 30, 20_000)).toEqual({ first: 0, end: 20 });
  expect(visibleRows(30_000, 300, 30, 20_000)).toEqual({ first: 990, end: 1020 });
  expect(visibleRows(599_700, 300, 30, 20_000)).toEqual({ first: 19_980, end: 20_000 });
});

test("scrolling past the end of a shortened list gives an empty range", () => {
  const { first, end } = visibleRows(30_000, 300, 30, 5);
  expect(end - first).toBe(0);
  expect(visibleRows(0, 300, 30, 0)).toEqual({ first: 0, end: 0 });
});
