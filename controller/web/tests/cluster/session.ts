import { expect, type Page } from "@playwright/test";

export const user = process.env.DROVER_USER ?? "admin";
export const password = process.env.DROVER_PASSWORD ?? "";

/** Logs in, and opens the page at `path`. */
export async function logIn(page: Page, path: string, name = user): Promise<void> {
  await page.goto(path);
  await page.getByLabel("User").fill(name);
  await page.getByLabel("Password").fill(password);
  await page.getByRole("button", { name: "Log in", exact: true }).click();
  await expect(page.getByRole("button", { name: "Log out" })).toBeVisible();
}

/** Sends a request with the page's session and expects `status`. Retries during an election. */
export async function call<T>(
  page: Page,
  request: `${string} /${string}`,
  data?: object,
  status = 200,
): Promise<T> {
  const [method = "", path = ""] = request.split(" ");
  const headers = { Origin: new URL(page.url()).origin, "Idempotency-Key": crypto.randomUUID() };
  const send = () => page.request.fetch(`/api/v1${path}`, { method, headers, data });
  let answer = await send();
  if (answer.status() === 503) await expect.poll(async () => (answer = await send()).status()).not.toBe(503);
  expect(answer.status(), `${request}: ${await answer.text()}`).toBe(status);
  return (await answer.json()) as T;
}
