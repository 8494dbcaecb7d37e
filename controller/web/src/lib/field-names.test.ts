import { expect, test } from "vitest";

import { inFormWords } from "./field-names";

test.each([
  [
    "deadline_ms",
    "deadline_ms: invalid value: integer `-60000`, expected a whole number from 0 on at line 1 column 72",
    "“deadline” must be a whole number from 0 on",
  ],
  [
    "size_bytes",
    "size_bytes must be between 1048576 and 17592186044416, got 17592187092992",
    "“size” must be between 1 MiB and 16 TiB, got 16777217 MiB",
  ],
  [
    "valid_ms",
    "valid_ms is 172800000, at most 86400000 is allowed; it has 3",
    "“lifetime” is 2 d, at most 1 d is allowed; it has 3",
  ],
  [
    "kept_for",
    'invalid label "kept_for 1" in kept_for: expected 1 to 63',
    'invalid label "kept_for 1" in “team”: expected 1 to 63',
  ],
  ["time_zone", "time_zone is empty", "“time zone” is empty"],
  ["kernel", "image my_kernel not found", "image my_kernel not found"],
  [
    null,
    'vm/web was changed: its revision is 1f, not "2e"; read it again',
    "vm/web was changed meanwhile; look at it again, and repeat your change",
  ],
])("a refusal for %s uses the words of the form", (field, message, expected) => {
  expect(inFormWords(message, field)).toBe(expected);
});
