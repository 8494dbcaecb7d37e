import { expect, test } from "vitest";

import { SseParser } from "./sse";

const STREAM = ': hello\n\nid: 7\ndata: {"a":1}\n\nid:8\r\ndata: one\r\ndata:two\r\n\r\n:\n\n';

test("parsing does not depend on chunk boundaries", () => {
  const expected = [
    { id: "7", data: '{"a":1}' },
    { id: "8", data: "one\ntwo" },
  ];
  for (let size = 1; size <= STREAM.length; size += 1) {
    const parser = new SseParser();
    const messages = [];
    for (let from = 0; from < STREAM.length; from += size)
      messages.push(...parser.push(STREAM.slice(from, from + size)));
    expect(messages, `in pieces of ${size}`).toEqual(expected);
  }
});

test("an incomplete message is not returned", () => {
  expect(new SseParser().push("id: 1\ndata: half")).toEqual([]);
});

test("a message without an id inherits the previous id", () => {
  expect(new SseParser().push("id: 1\ndata: a\n\ndata: b\n\n").map(({ id }) => id)).toEqual(["1", "1"]);
});
