// Firewall policies and port forwards against a controller. Its host offers tunnels, and runs no guest.

import { expect, type Page, test } from "@playwright/test";

import { click, submit } from "../pages/steps";
import { call, logIn } from "./session";
import { failOnPageErrors } from "./steps";

failOnPageErrors();

async function createVm(page: Page, name: string, network: string): Promise<void> {
  await call(page, "POST /vms", { name, kernel: "probe", labels: [`tier=${name}`], nics: [{ network }] });
}

test("a policy is created, explained, changed and deleted", async ({ page }) => {
  await logIn(page, "/firewall");
  await call(page, "POST /networks", { name: "inner", nat: true });
  for (const name of ["web", "db"]) await createVm(page, name, "inner");
  const dialog = page.getByRole("dialog");
  await click(page, "New policy");
  await dialog.getByLabel("Name").fill("database");
  await dialog.getByLabel("Selector").fill("tier=db");
  await click(page, "Add a rule");
  await dialog.getByLabel("With the label").fill("tier=web");
  await dialog.getByLabel("Service").fill("tcp/99999");
  await click(page, "Create");
  await expect(dialog.getByRole("alert")).toContainText("99999");
  await dialog.getByLabel("Service").fill("tcp/5432");
  await submit(page, "Create");
  await expect(page.getByRole("table").getByRole("link")).toHaveText(["db"]);

  await page.goto("/firewall");
  await page.getByLabel("Source").fill("web");
  await page.getByLabel("Destination").fill("db");
  for (const [service, verdict] of [
    ["tcp/5432", /allowed.*database allows tcp\/5432 from tier=web/],
    ["tcp/22", /dropped.*no rule of database allows it/],
  ] as const) {
    await page.getByLabel("Service").fill(service);
    await click(page, "Explain");
    await expect(page.getByRole("region", { name: "Explain" })).toContainText(verdict);
  }

  await page.getByRole("link", { name: "database" }).click();
  await click(page, "Change");
  await dialog.getByLabel("From").selectOption("anybody");
  await dialog.getByLabel("Filter outbound").check();
  await submit(page, "Save");
  const changed = { inbound: [{ service: "tcp/5432", peers: [] }], outbound: [] };
  expect(await call(page, "GET /firewall-policies/database")).toMatchObject(changed);
  await expect(page.getByRole("region", { name: "Rules" })).toContainText(/from anywhere.*allows nothing/);

  await click(page, "Delete");
  await submit(page, "Delete the policy");
  await call(page, "GET /firewall-policies/database", undefined, 404);
});

test("an open form does not overwrite another change of the policy", async ({ page }) => {
  await logIn(page, "/firewall");
  await call(page, "POST /firewall-policies", { name: "shared", vms: "tier=old", inbound: [] });
  await page.getByRole("link", { name: "shared" }).click();
  await click(page, "Change");
  await call(page, "POST /firewall-policies/shared/replace", { vms: "tier=new", inbound: [] });
  await expect(page.getByRole("definition").getByText("tier=new")).toBeVisible();
  await page.getByLabel("Filter outbound").check();
  await submit(page, "Save");
  expect(await call(page, "GET /firewall-policies/shared")).toMatchObject({ vms: "tier=new", outbound: [] });
});

test("a NAT network begins isolated, and gets a floating address and a forward", async ({ page }) => {
  await logIn(page, "/networks");
  await click(page, "New network");
  await page.getByLabel("Name").fill("outer");
  await submit(page, "Create");
  await click(page, "Change NAT");
  await page.getByLabel("Still reachable").fill("198.51.100.0/24");
  await page.getByLabel("Floating address").fill("192.0.2.50");
  await submit(page, "Save");
  const settings = page.getByRole("region", { name: "NAT" });
  await expect(settings).toContainText(/Isolatedyes.*198.51.100.0\/24.*192.0.2.50/);

  await createVm(page, "dns", "outer");
  await click(page, "Forward a port");
  await page.getByLabel("Protocol").selectOption("udp");
  await page.getByLabel("External port").fill("5300");
  await page.getByLabel("Target VM").fill("dns");
  await page.getByLabel("Target port").fill("53");
  await submit(page, "Forward");
  await expect(page.getByRole("row")).toHaveText([/udp\/5300.*dns:53/]);
  await click(page, "Remove udp/5300");
  await submit(page, "Remove the forward");
  await expect(page.getByText("No port forwards.")).toBeVisible();
});
