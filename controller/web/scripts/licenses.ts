// Writes licenses.txt: the notices of the libraries in the build, which minification removes from their code.

import { readFileSync } from "node:fs";
import { resolve } from "node:path";
import type { Plugin } from "vite";

/** Paths of the licence files, relative to node_modules. */
const NOTICES = [
  "@novnc/novnc/LICENSE.txt",
  "@novnc/novnc/docs/LICENSE.MPL-2.0",
  "@novnc/novnc/vendor/pako/LICENSE",
  "@preact/signals/LICENSE",
  "@preact/signals-core/LICENSE",
  "@xterm/addon-fit/LICENSE",
  "@xterm/xterm/LICENSE",
  "preact/LICENSE",
  "uplot/LICENSE",
];

export function licenses(): Plugin {
  let root = "";
  return {
    name: "licenses",
    apply: "build",
    configResolved(config) {
      root = config.root;
    },
    generateBundle() {
      const read = (path: string) => readFileSync(resolve(root, "node_modules", path), "utf8");
      const { version } = JSON.parse(read("@novnc/novnc/package.json")) as { version: string };
      const parts = [
        `This console contains noVNC ${version}, unmodified. Its source code is at https://github.com/novnc/noVNC.\n`,
        ...NOTICES.map((path) => `==== ${path}\n\n${read(path)}`),
      ];
      this.emitFile({ type: "asset", fileName: "licenses.txt", source: parts.join("\n") });
    },
  };
}
