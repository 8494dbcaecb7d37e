import { expect, test } from "vitest";

import { Pages } from "./pages";
import { stillListed } from "./selection";

const row = (name: string, uuid = name) => ({ name, uuid });
const all = new Map(["a", "b", "c", "d", "e", "f"].map((name) => [name, row(name)]));

test("only fresh pages drop rows from a selection", () => {
  const pages = new Pages<ReturnType<typeof row>>();
  const kept = () => [...stillListed(all, pages.freshParts()).keys()].join("");
  pages.put({ index: 0, token: null }, [row("a"), row("b")], "b");
  pages.put({ index: 1, token: "b" }, [row("c"), row("d")], "d");
  expect(stillListed(all, pages.freshParts())).toBe(all);

  // A new row pushes b to the second page, which is not read again yet.
  pages.expire();
  pages.put({ index: 0, token: null }, [row("a"), row("aa")], "aa");
  expect(kept()).toBe("abcdef");
  pages.put({ index: 1, token: "aa" }, [row("b"), row("d")], "d");
  expect(kept()).toBe("abdef");
  pages.put({ index: 2, token: "d" }, [row("e", "new")], null);
  expect(kept()).toBe("abd");
});
