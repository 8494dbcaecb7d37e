// Steps that tests of changes share.

import { expect, type Page } from "@playwright/test";

import { answer } from "./fixtures";

/** Answers one change with what `apply` gives for its body. */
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
