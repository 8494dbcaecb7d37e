// Tests the display of witnesses, network links and failover warnings.

import { expect, test } from "@playwright/test";

import type { Availability } from "../../src/api/types";
import { admin, availability, cluster, serve } from "./fixtures";

function clusterWith(changes: Partial<Availability>) {
  return { "/cluster": { ...cluster, availability: { ...availability, ...changes } } };
}

test("a silent witness is shown, and the overview warns with the remedy", async ({ page }) => {
  const witnesses = availability.witnesses.map((each) => ({ ...each, answers: each.name !== "host3" }));
  const warnings = [{ code: "failover_at_risk", message: "it depends on host1", remedy: "bring back host3" }];
  await serve(page, admin, clusterWith({ witnesses, warnings, hosts_with_witnesses: 2 }));
  await page.goto("/cluster");
  await expect(page.getByRole("row", { name: "Host host3 does not answer" })).toBeVisible();
  await expect(page.getByRole("row", { name: "Host host1 answers" })).toBeVisible();
  await expect(page.getByText("Witnesses protect the guests of 2 of 3 hosts.")).toBeVisible();
  await page.goto("/");
  const matter = page.getByRole("listitem").filter({ hasText: "One more failure would prevent failover" });
  await expect(matter).toContainText("bring back host3");
});

test("a cluster without witnesses says why", async ({ page }) => {
  await serve(page, admin, clusterWith({ witnesses: [], witness_obstacle: "too few machines" }));
  await page.goto("/cluster");
  await expect(page.getByText("The cluster has no witnesses: too few machines.")).toBeVisible();
});

test("a controller's lost link is marked", async ({ page }) => {
  const members = cluster.members
    .slice(0, 1)
    .map((c1) => ({ ...c1, second_ip: "10.9.0.1", lost_link: "second" }));
  await serve(page, admin, { "/cluster": { ...cluster, members } });
  await page.goto("/");
  await expect(page.getByText("10.0.0.1:7001, 10.9.0.1 (link lost)")).toBeVisible();
});
