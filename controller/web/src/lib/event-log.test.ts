import { expect, test } from "vitest";

import type { Event } from "../api/types";
import { merge, olderThan } from "./event-log";

const events = (...seqs: number[]) => seqs.map((seq) => ({ seq }) as Event);
const seqs = (all: Event[]) => all.map(({ seq }) => seq);

test("pages and the stream may overlap, in any order", () => {
  expect(seqs(merge(events(9, 8, 7), events(5, 6, 7, 8, 10)))).toEqual([10, 9, 8, 7, 6, 5]);
});

test("paging backwards stops at the first event", () => {
  expect(olderThan(events(500, 401), 100)).toEqual({ after: 300, limit: 100 });
  expect(olderThan(events(41), 100)).toEqual({ after: 0, limit: 40 });
  expect(olderThan(events(1), 100)).toBeNull();
  expect(olderThan([], 100)).toBeNull();
});
