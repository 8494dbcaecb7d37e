// Tests witnesses, undecided hosts, network links and failover warnings.

import { expect, test } from "@playwright/test";

import type { Availability } from "../../src/api/types";
import { admin, availability, cluster, serve } from "./fixtures";
import { problem, problemList } from "./problem-fixtures";
import { click, onChange, refuse, submit } from "./steps";

function clusterWith(changes: Partial<Availability>) {
  return { "/cluster": { ...cluster, availability: { ...availability, ...changes } } };
}

test("a silent witness is shown, and the overview warns with the remedy", async ({ page }) => {
  const witnesses = availability.witnesses.map((each) => ({ ...each, answers: each.name !== "host3" }));
  const title = "One more failure would prevent failover";
  await serve(page, admin, {
    ...clusterWith({ witnesses, hosts_with_witnesses: 2 }),
    "/problems": problemList(problem("failover_at_risk", "cluster", title, { remedy: "bring back host3" })),
  });
  await page.goto("/cluster");
  await expect(page.getByRole("row", { name: "Host host3 does not answer" })).toBeVisible();
  await expect(page.getByRole("row", { name: "Host host1 answers" })).toBeVisible();
  await expect(page.getByText("Witnesses protect the guests of 2 of 3 hosts.")).toBeVisible();
  await page.goto("/");
  const matter = page.getByRole("listitem").filter({ hasText: title });
  await expect(matter).toContainText("bring back host3");
});

test("the overview counts the VMs that would stay down", async ({ page }) => {
  const obstacle = { kind: "local-volume", message: "a volume is in a local pool" };
  const staying_down = [{ obstacle, vms: 3, names: ["db", "web"] }];
  const failure_tolerance = { verdict: "partly", message: "3 running VMs would stay down" };
  await serve(page, admin, { "/cluster": { ...cluster, staying_down, failure_tolerance } });
  await page.goto("/");
  await expect(page.getByText("3 running VMs would stay down")).toBeVisible();
  await expect(page.getByRole("row", { name: obstacle.message })).toContainText("db, web and 1 more");
  await expect(page.getByText("All VMs could restart")).toHaveCount(0);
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

test("the losses that prevent a failover or pause guests are named", async ({ page }) => {
  const witnesses = availability.witnesses.map((each) => ({ ...each, is_controller: true }));
  await serve(
    page,
    admin,
    clusterWith({ witnesses, blocks_failover: ["host1", "rack=a"], pauses_guests: ["rack=a"] }),
  );
  await page.goto("/cluster");
  await expect(page.getByText("after the loss of host1 or rack=a")).toBeVisible();
  await expect(page.getByText("after the loss of rack=a, and while the machines of any 2 of")).toBeVisible();
});

test("the witnesses and the automatic fence are changed", async ({ page }) => {
  const bodies: unknown[] = [];
  await serve(page, admin, clusterWith({ witness_choice: { mode: "inherited", hosts: [] } }));
  await onChange(page, "PATCH /cluster/settings", (body) => {
    bodies.push(body);
    return cluster;
  });
  await page.goto("/cluster");
  await click(page, "Choose the witnesses");
  await expect(page.getByLabel("Witness mode")).toHaveValue("hosts");
  await page.getByLabel("Witness mode").selectOption("named");
  await page.getByLabel("Host names").fill("host1, host2,host3 ");
  await submit(page, "Save");
  await click(page, "Change the settings");
  await page.getByLabel("Fence unreachable hosts after").fill("120000");
  await submit(page, "Save");
  expect(bodies).toEqual([
    { witnesses: { mode: "named", hosts: ["host1", "host2", "host3"] } },
    { fence_after_ms: 120_000 },
  ]);
});

test("several hosts are confirmed off together, also after a refusal", async ({ page }) => {
  const confirmed: string[] = [];
  const undecided_hosts = [1, 2, 3, 4].map((number) => ({
    name: `host${number}`,
    vms: 2,
    rebooted: number < 3,
  }));
  await serve(page, admin, clusterWith({ undecided_hosts }));
  for (const { name } of undecided_hosts) {
    await onChange(page, `POST /hosts/${name}/confirm-off`, () => {
      confirmed.push(name);
      return {};
    });
  }
  await refuse(page, "POST /hosts/host1/confirm-off", "host_up", 1);
  await page.goto("/cluster");
  await click(page, "Confirm power-off");
  await expect(page.getByRole("button", { name: "Confirm 2 hosts" })).toBeDisabled();
  await page.getByLabel("host3 is silent").check();
  await page.getByLabel("I have verified").check();
  await click(page, "Confirm 3 hosts");
  await expect(page.getByRole("dialog")).toContainText("Confirmed 2 of 3 hosts. host1: host_up");
  await submit(page, "Confirm 1 host");
  expect(confirmed).toEqual(["host2", "host3", "host1"]);
});

test("a drained host that failovers need has a warning", async ({ page }) => {
  await serve(page, admin, clusterWith({ blocks_failover: ["host3"] }));
  await page.goto("/maintenance/host3");
  await expect(page.getByText("No VM can fail over while host3 is off.")).toBeVisible();
});
