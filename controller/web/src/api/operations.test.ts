// Each REST operation is either called by the console, or listed here with the reason why not.

import { readFileSync } from "node:fs";

import { expect, test } from "vitest";

import { BASE } from "./routes";

const UNUSED: Record<string, string> = {
  "POST /cluster/authority": "The CA's private key should not pass through a browser.",
  "POST /cluster/restore": "It sets up new controllers, which have no user to log in with yet.",
  "POST /cluster/end-recovery": "It is the last step of a restore with ctl.",
  "POST /cluster/step-down": "It precedes work in a shell on the leader's machine.",
  "POST /controllers": "ctl adds a controller while it sets the machine up.",
  "PATCH /controllers/{controller}": "The address must also change in a file on that machine.",
  "DELETE /controllers/{controller}": "It belongs to replacing a controller, which needs ctl.",
  "GET /forwards": "Networks and VMs have their forwards.",
  "GET /migrations/{id}/watch": "A browser has few connections, so the page polls the migration.",
  "GET /openapi.json": "The console's types are generated from it beforehand.",
  "GET /vms/{vm}/ports/{port}": "It is a byte stream for programs such as ssh.",
  "GET /vms/{vm}/screenshot": "The console shows the live screen.",
  "GET /vms/{vm}/snapshots/{snapshot}": "The list of snapshots has the same fields.",
  "GET /vms/{vm}/tcp-ports/{port}": "It is a byte stream for programs such as ssh.",
  "GET /volumes/{volume}/content":
    "A page cannot hold a disk in memory, and a link cannot say why an export failed.",
};

/** Operations whose route is not a literal argument, with the source text that uses them. */
const INDIRECT: Record<string, RegExp> = {
  "GET /vms/{vm}/console": /\/api\/v1\/vms\/\$\{this.vm\}\/console/,
  "GET /vms/{vm}/screen": /\/api\/v1\/vms\/\$\{this.vm\}\/screen/,

  ...Object.fromEntries(
    ["cordon", "uncordon", "drain", "abort-drain", "restore", "fence", "confirm-off", "release"].map(
      (action) => [`POST /hosts/{host}/${action}`, new RegExp(`\\b(act|actOnHost)\\([^()]*"${action}"`)],
    ),
  ),
};

const CALL =
  /\b(change|prepare|upload|read|readAll|readPage|readFile|one|list|usePagedList)\(\s*(?:"([A-Z]+)",\s*)?"(\/[^"]*)"/g;

const FILES = Object.values(
  import.meta.glob<string>(["../**/*.{ts,tsx}", "!../**/*.{test,d}.ts"], {
    query: "?raw",
    import: "default",
    eager: true,
  }),
);

/** The operations that `files` name, in calls of the function `only` if that is given. */
function callsIn(files: readonly string[], only?: string): string[] {
  const calls = [...files.join("\n").matchAll(CALL)].filter(([, callee]) => !only || callee === only);
  return calls.map(
    ([, callee, method = callee === "upload" ? "POST" : "GET", route = ""]) => `${method} ${route}`,
  );
}

function usedOperations(): Set<string> {
  const source = FILES.join("\n");
  const indirect = Object.entries(INDIRECT).filter(([, text]) => text.test(source));
  return new Set([...callsIn(FILES), ...indirect.map(([operation]) => operation)]);
}

const OPENAPI = readFileSync(new URL("../../../../docs/openapi.json", import.meta.url), "utf8");

function hasDryRun(operation: string): boolean {
  return OPENAPI.includes(`Dry run: \`${operation.replace(" ", ` ${BASE}/dry-run`)}\``);
}

function allOperations(): string[] {
  const { paths } = JSON.parse(OPENAPI) as { paths: Record<string, object> };
  return Object.entries(paths).flatMap(([path, methods]) =>
    Object.keys(methods)
      .filter((key) => key !== "parameters")
      .map((method) => `${method.toUpperCase()} ${path.slice(BASE.length)}`),
  );
}

test("the console uses all REST operations except the listed ones", () => {
  const used = usedOperations();
  const unused = allOperations().filter((operation) => !used.has(operation));
  expect(unused.toSorted()).toEqual(Object.keys(UNUSED).toSorted());
});

test("only changes that have a dry run are prepared", () => {
  expect(callsIn(FILES, "prepare").filter((operation) => !hasDryRun(operation))).toEqual([]);
});

test("dialogs prepare each change that has a dry run", () => {
  const withDialogs = FILES.filter((text) => /<(Form|Rename)Dialog\b|<Confirm(Cancel)?\b/.test(text));
  const ofPlainButtons = [
    "POST /maintenance/pause",
    "POST /vms/{vm}/disks",
    "POST /volumes/{volume}/protection",
  ];
  expect(callsIn(withDialogs, "change").filter(hasDryRun).toSorted()).toEqual(ofPlainButtons);
});
