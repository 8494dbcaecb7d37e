// Steps that tests of changes share.

import { expect, type Page } from "@playwright/test";

import { answer } from "./fixtures";

/** Mocks a change request. `apply` computes the response from the request body. */
export async function onChange(
  page: Page,
  request: string,
  apply: (body: unknown) => unknown,
): Promise<void> {
  const [method, path = ""] = request.split(" ");
  await page.route(`**/api/v1${path}`, (route) =>
    route.request().method() === method
      ? answer(route, apply(route.request().postDataJSON()))
      : route.fallback(),
  );
}

export const click = (page: Page, name: string) => page.getByRole("button", { name, exact: true }).click();

export async function submit(page: Page, name: string): Promise<void> {
  await page.getByRole("dialog").getByRole("button", { name, exact: true }).click();
  await expect(page.getByRole("dialog")).toHaveCount(0);
}

/** Refuses a request with an error code, which is also its message. */
export async function refuse(page: Page, request: string, code: string, times = Infinity): Promise<void> {
  const [method, path = ""] = request.split(" ");
  let left = times;
  await page.route(`**/api/v1${path}`, (route) =>
    route.request().method() === method && left-- > 0
      ? answer(route, { error: { code, message: code } }, code.endsWith("not_found") ? 404 : 409)
      : route.fallback(),
  );
}

/** Records the page's later change requests, such as `POST /vms`. Omits dry runs and operation renewals, which depend on timing. */
export function recordChanges(page: Page): string[] {
  const changes: string[] = [];
  page.on("request", (request) => {
    const path = new URL(request.url()).pathname.replace("/api/v1", "");
    if (request.method() !== "GET" && !/^\/dry-run\/|\/renew$/.test(path))
      changes.push(`${request.method()} ${path}`);
  });
  return changes;
}
