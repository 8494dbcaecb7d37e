import { expect, test } from "vitest";

import { nameOfFile, nameOfUrl } from "./images";

test("a suggested name has no spaces, leading dots or query", () => {
  expect(nameOfFile(".Win 11_x64.iso")).toBe("Win-11_x64.iso");
  expect(nameOfUrl(" https://mirror.example/a/debian.raw.xz?signature=a/b#c ")).toBe("debian.raw.xz");
  expect(nameOfUrl("https://mirror.example")).toBe("");
});
