import { expect, test } from "vitest";

import { visibleRows } from "./rows";

test("what is seen is drawn, and a margin", () => {
  expect(visibleRows(0, 300, 30, 20_000)).toEqual({ first: 0, end: 20 });
  expect(visibleRows(30_000, 300, 30, 20_000)).toEqual({ first: 990, end: 1020 });
  expect(visibleRows(599_700, 300, 30, 20_000)).toEqual({ first: 19_980, end: 20_000 });
});

test("a list that became short while it was scrolled is empty at most", () => {
  const { first, end } = visibleRows(30_000, 300, 30, 5);
  expect(end - first).toBe(0);
  expect(visibleRows(0, 300, 30, 0)).toEqual({ first: 0, end: 0 });
});
