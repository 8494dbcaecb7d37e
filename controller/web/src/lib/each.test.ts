import { expect, test } from "vitest";

import { forEach, type Result } from "./each";

const NUMBERS = [1, 2, 3, 4, 5, 6, 7];

test("forEach reports every result and limits concurrency", async () => {
  const results: Result<number>[] = [];
  let underWay = 0;
  let most = 0;
  const work = async (item: number) => {
    underWay += 1;
    most = Math.max(most, underWay);
    await Promise.resolve();
    underWay -= 1;
    if (item % 3 === 0) throw new Error(`no ${item}`);
  };
  await forEach(NUMBERS, 2, work, (result) => results.push(result));
  expect(most).toBe(2);
  expect(results.map(({ item }) => item).sort()).toEqual(NUMBERS);
  expect(results.filter(({ error }) => error !== null).map(({ item }) => item)).toEqual([3, 6]);
});

test("stopping skips the items that have not started", async () => {
  const stop = new AbortController();
  const done: number[] = [];
  const work = async (item: number) => {
    await Promise.resolve();
    if (item === 3) stop.abort();
  };
  await forEach(NUMBERS, 1, work, ({ item }) => done.push(item), stop.signal);
  expect(done).toEqual([1, 2, 3]);
});
