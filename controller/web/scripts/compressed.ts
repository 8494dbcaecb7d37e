// Writes a Brotli copy of each built file for the controller to serve, and enforces a total size limit.

import { readdirSync, readFileSync, statSync, writeFileSync } from "node:fs";
import { join, resolve } from "node:path";
import { brotliCompressSync, constants } from "node:zlib";
import type { Plugin } from "vite";

export function compressed({ limitBytes }: { limitBytes: number }): Plugin {
  let folder = "";
  return {
    name: "compressed",
    apply: "build",
    configResolved(config) {
      folder = resolve(config.root, config.build.outDir);
    },
    closeBundle() {
      let sum = 0;
      for (const name of readdirSync(folder, { recursive: true, encoding: "utf8" })) {
        const path = join(folder, name);
        if (!statSync(path).isFile() || name.endsWith(".br")) continue;
        const content = readFileSync(path);
        const small = brotliCompressSync(content, {
          params: { [constants.BROTLI_PARAM_SIZE_HINT]: content.length },
        });
        writeFileSync(`${path}.br`, small);
        sum += small.length;
      }
      const kilobytes = (bytes: number) => `${Math.ceil(bytes / 1000)} kB`;
      if (sum > limitBytes) {
        throw new Error(
          `the console is ${kilobytes(sum)} compressed, at most ${kilobytes(limitBytes)} are allowed`,
        );
      }
      this.info(`${kilobytes(sum)} compressed, of at most ${kilobytes(limitBytes)}`);
    },
  };
}
