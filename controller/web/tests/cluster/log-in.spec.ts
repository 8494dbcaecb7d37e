// Against a controller: DROVER_URL, DROVER_USER and DROVER_PASSWORD say which, and who logs in.

import { expect, test } from "@playwright/test";

import { logIn, password, user } from "./session";

test("somebody logs in, sees the controllers, and logs out", async ({ page }) => {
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

test("the overview is drawn with an empty cache; how soon is printed", async ({ page, context, browser }) => {
  await logIn(page, "/");
  const storageState = await context.storageState();
  await page.close();
  const timesMs: number[] = [];
  while (timesMs.length < 3) {
    const fresh = await browser.newPage({ storageState });
    await fresh.goto("/", { waitUntil: "commit" });
    // Asked at each frame. The clock begins with the navigation.
    const drawn = await fresh.waitForFunction(
      () => document.querySelector("main")?.textContent.includes("leader") && performance.now(),
    );
    timesMs.push(Math.round(Number(await drawn.jsonValue())));
    await fresh.close();
  }
  console.log(`the overview has its data after ${timesMs.toSorted((a, b) => a - b).join(", ")} ms`);
});
