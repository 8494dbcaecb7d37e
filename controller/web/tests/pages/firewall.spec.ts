// Tests the pages for firewall policies, isolation, NICs and bridges. tests/cluster covers editing policies and forwards.

import { expect, type Page, test } from "@playwright/test";

import { admin, host, serve, viewer } from "./fixtures";
import { click, onChange, submit } from "./steps";

async function bodiesOf(page: Page, request: string): Promise<Record<string, unknown>[]> {
  const bodies: Record<string, unknown>[] = [];
  await onChange(page, request, (body) => bodies.push(body as Record<string, unknown>));
  return bodies;
}

test("a viewer sees a VM's policy and dropped packets, but cannot edit", async ({ page }) => {
  await serve(page, viewer);
  await page.goto("/vms/web-00000?tab=network");
  await page.getByRole("region", { name: "Firewall" }).getByRole("link", { name: "front" }).click();
  await expect(page.getByText("allows tcp/443 from 10.0.0.0/8 or role=proxy")).toBeVisible();
  const row = page.getByRole("row", { name: "web-00000" });
  await expect(row).toContainText(/in force.*12 inbound, 0 outbound, 3 over the connection limit/);
  for (const name of ["Change", "Delete"]) await expect(page.getByRole("button", { name })).toBeDisabled();
});

for (const [agent, firewall, isolate] of [
  ["a current", "the kernel does not track bridged connections", true],
  ["an old", null, false],
] as const) {
  test(`with ${agent} agent, a new NAT network is ${isolate ? "isolated" : "open"}`, async ({ page }) => {
    await serve(page, admin, { "/hosts": { items: [host("host1", { firewall })], next_page: null } });
    const bodies = await bodiesOf(page, "POST /networks");
    await page.goto("/networks");
    await click(page, "New network");
    await expect(page.getByLabel("Isolate")).toBeChecked({ checked: isolate });
    await page.getByLabel("Name").fill("nat0");
    await submit(page, "Create");
    expect(bodies.map((body) => body.isolate)).toEqual([isolate]);
  });
}

test("only the changed fields of a NIC are sent", async ({ page }) => {
  await serve(page);
  const bodies = await bodiesOf(page, "PATCH /vms/web/nics/52%3A54%3A00%3A12%3A34%3A56");
  await page.goto("/vms/web?tab=network");
  await click(page, "Edit the NIC in lan");
  await page.getByLabel("Link down").check();
  await page.getByLabel("Allowed VLANs").fill("10, 20-29");
  await submit(page, "Save");
  await click(page, "Edit the NIC in lan");
  await page.getByRole("dialog").getByLabel("Network").fill("dmz");
  await submit(page, "Save");
  expect(bodies).toEqual([
    { link_down: true, vlans: ["10", "20-29"] },
    { network: "dmz", ip: "" },
  ]);
});

test("the bridges of a host are added and removed", async ({ page }) => {
  const bridges = [{ network: "old", interface: "br1" }];
  await serve(page, admin, { "/hosts/host1": host("host1", { bridges }) });
  const bodies = await bodiesOf(page, "PATCH /hosts/host1/bridges");
  await page.goto("/hosts/host1");
  await expect(page.getByRole("region", { name: "Networks" })).toContainText("old=br1");
  await click(page, "Change bridges");
  await page.getByLabel("Added bridges").fill("dmz=br2");
  await submit(page, "Save");
  expect(bodies).toEqual([{ bridges: { old: null, dmz: "br2" } }]);
});
