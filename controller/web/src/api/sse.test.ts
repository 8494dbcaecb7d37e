import { expect, test } from "vitest";

import { SseParser } from "./sse";

const STREAM = ': hello\n\nid: 7\ndata: {"a":1}\n\nid:8\r\ndata: one\r\ndata:two\r\n\r\n:\n\n';

test("messages are the same however the stream is cut", () => {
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

test("a message that is cut off is not given", () => {
  expect(new SseParser().push("id: 1\ndata: half")).toEqual([]);
});

test("the id stays until another comes", () => {
  expect(new SseParser().push("id: 1\ndata: a\n\ndata: b\n\n").map(({ id }) => id)).toEqual(["1", "1"]);
});
