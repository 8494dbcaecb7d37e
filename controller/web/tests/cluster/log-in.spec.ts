// Logs in to the controller at DROVER_URL with DROVER_USER and DROVER_PASSWORD.

import { expect, test } from "@playwright/test";

import { logIn, password, user } from "./session";

test("a user logs in, sees the controllers, and logs out", async ({ page }) => {
  const complaints: string[] = [];
  page.on("pageerror", (error) => complaints.push(error.message));
  await page.goto("/hosts");
  await page.getByLabel("User").fill(user);
  await page.getByLabel("Password").fill(`${password} wrong`);
  await page.getByRole("button", { name: "Log in" }).click();
  await expect(page.getByRole("alert")).toBeVisible();
  await expect(page.getByText("single sign-on")).toHaveCount(0);

  await page.getByLabel("Password").fill(password);
  await page.getByRole("button", { name: "Log in" }).click();
  await expect(page.getByRole("heading", { level: 1, name: "Hosts" })).toBeVisible();
  await page.getByRole("link", { name: "Overview" }).click();
  await expect(page.getByRole("region", { name: "Controllers" }).getByText("leader")).toBeVisible();
  await expect(page.getByText("No connection to the controller")).toHaveCount(0);

  await page.reload();
  await expect(page.getByRole("heading", { level: 1, name: "Overview" })).toBeVisible();
  await page.getByRole("button", { name: "Log out" }).click();
  await expect(page.getByLabel("User")).toBeFocused();
  expect(complaints).toEqual([]);
});

test("the overview's load time is measured with an empty cache", async ({ page, context, browser }) => {
  await logIn(page, "/");
  const storageState = await context.storageState();
  await page.close();
  const timesMs: number[] = [];
  while (timesMs.length < 3) {
    const fresh = await browser.newPage({ storageState });
    await fresh.goto("/", { waitUntil: "commit" });
    // Polled on every frame. `performance.now()` counts from the navigation.
    const drawn = await fresh.waitForFunction(
      () => document.querySelector("main")?.textContent.includes("leader") && performance.now(),
    );
    timesMs.push(Math.round(Number(await drawn.jsonValue())));
    await fresh.close();
  }
  console.log(`the overview has its data after ${timesMs.toSorted((a, b) => a - b).join(", ")} ms`);
});
