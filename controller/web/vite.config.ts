/// <reference types="vitest/config" />

import { defineConfig } from "vite";

import { addresses } from "./scripts/addresses.ts";
import { compressed } from "./scripts/compressed.ts";
import { licenses } from "./scripts/licenses.ts";

// The controller whose API the development server proxies; `ctl dev up` prints its address.
const controller = process.env.DROVER_API ?? "https://127.0.0.1:7443";

/** The content security policy under which the console must work. */
const policy =
  "default-src 'self'; object-src 'none'; base-uri 'none'; form-action 'self'; frame-ancestors 'none'";

export default defineConfig({
  build: {
    target: "es2022",
    // The page's content security policy allows no `data:` addresses.
    assetsInlineLimit: 0,
    // xterm.js is one large chunk, loaded with the first console.
    chunkSizeWarningLimit: 400,
  },
  plugins: [addresses(), licenses(), compressed({ limitBytes: 300_000 })],
  server: { proxy: { "/api": { target: controller, secure: false, ws: true } } },
  preview: { proxy: {}, headers: { "Content-Security-Policy": policy } },
  test: { include: ["src/**/*.test.ts"] },
});
