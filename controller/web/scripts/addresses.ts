// Writes the URL patterns of src/routes.tsx to the build output. The controller returns 404 for other page URLs.

import { readFileSync } from "node:fs";
import { resolve } from "node:path";
import type { Plugin } from "vite";

export function addresses(): Plugin {
  let routes = "";
  return {
    name: "addresses",
    apply: "build",
    configResolved(config) {
      routes = resolve(config.root, "src/routes.tsx");
    },
    generateBundle() {
      const rows = readFileSync(routes, "utf8").matchAll(/\[\s*"(\/[^"]*)",/g);
      const patterns = Array.from(rows, ([, pattern]) => pattern);
      if (!patterns.includes("/")) throw new Error(`${routes} has no rows such as ["/", page]`);
      this.emitFile({ type: "asset", fileName: "addresses.txt", source: patterns.join("\n") });
    },
  };
}
