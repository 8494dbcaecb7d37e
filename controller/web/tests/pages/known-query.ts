// The controller refuses query parameters that a route does not take, so no mocked request may have one.

import { readFileSync } from "node:fs";

import { expect, type Request } from "@playwright/test";

import { match } from "../../src/lib/path";

type Operations = Partial<Record<string, { parameters?: { name?: string; in?: string }[] }>>;

const text = readFileSync(new URL("../../../../docs/openapi.json", import.meta.url), "utf8");
const ROUTES = Object.entries((JSON.parse(text) as { paths: Record<string, Operations> }).paths).map(
  ([route, operations]) => [route.replace(/\{(\w+)\}/g, ":$1"), operations] as const,
);

export function checkQuery(request: Request): void {
  const { pathname, searchParams } = new URL(request.url());
  if (!pathname.startsWith("/api/")) return;
  const known = ROUTES.filter(([route]) => match(route, pathname.replace("/v1/dry-run/", "/v1/")))
    .flatMap(([, operations]) => operations[request.method().toLowerCase()]?.parameters ?? [])
    .filter((parameter) => parameter.in === "query");
  const unknown = [...searchParams.keys()].filter((key) => !known.some(({ name }) => name === key));
  if (unknown.length > 0) expect.soft(unknown, `unknown parameters of ${pathname}`).toEqual([]);
}
