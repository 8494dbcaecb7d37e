// Pages present neither outdated nor hidden facts as current.

import { expect, type Page, test } from "@playwright/test";

import { admin, answer, cluster, finished, placement, serve, vm } from "./fixtures";
import { problem, problemList } from "./problem-fixtures";
import { refuse } from "./steps";

const tolerance = (page: Page) => page.locator(".figures > div").filter({ hasText: "Tolerates" });
const role = (page: Page, name: string) => page.getByRole("row", { name }).getByRole("cell").first();

/** Lets the sources with short intervals poll, but not the one that computes the spare capacity. */
const poll = (page: Page) => page.clock.fastForward(6000);

/** Opens a page whose event stream stays silent, so that only polling refreshes it. */
async function open(page: Page, path: string): Promise<void> {
  await page.route("**/api/v1/events", () => undefined);
  await page.clock.install();
  await page.goto(path);
}

test("the tolerance of failures changes together with the warnings", async ({ page }) => {
  let [status, list] = [cluster, problemList()];
  await serve(page, admin, { "/cluster": () => status, "/problems": () => list });
  await open(page, "/");
  await expect(tolerance(page)).toContainText("Yes");
  await expect(page.getByText("Nothing needs your attention")).toBeVisible();
  status = { ...cluster, failure_tolerance: { verdict: "partly", message: "db cannot fail over" } };
  list = problemList(problem("no_failover_host", "cluster", "Some highly available VMs cannot fail over"));
  await poll(page);
  await expect(tolerance(page)).toContainText("Partlydb cannot fail over");
});

test("a dead leader loses its role within seconds, and without a quorum nothing is promised", async ({
  page,
}) => {
  let status = cluster;
  await serve(page, admin, { "/cluster": () => status });
  await open(page, "/");
  await expect(role(page, "c1 ")).toHaveText("leader");
  const members = cluster.members.map((member) => ({
    ...member,
    role: member.name === "c2" ? ("leader" as const) : ("unreachable" as const),
  }));
  status = { ...cluster, leader: "c2", members };
  await poll(page);
  await expect(role(page, "c1 ")).toHaveText("unreachable");

  const error = { code: "no_leader", message: "no leader" };
  await page.route(/\/api\/v1\/cluster(\?|$)/, (route) => answer(route, { error }, 503));
  await poll(page);
  await expect(role(page, "c2 ")).toHaveText("unknown");
  await expect(tolerance(page)).toContainText("Unknown");
});

test("a host's hidden capacity is not shown as zero", async ({ page }) => {
  const hosts = placement.hosts.map((fit) => ({ ...fit, memory_free_permille: 0, capacity_hidden: true }));
  await serve(page, admin, { "/vms/web/placement": { ...placement, hosts } });
  await page.goto("/vms/web?tab=placement");
  await expect(page.getByRole("row", { name: "fits best" })).toHaveText("host2fits best");
});

test("an ended migration says what happened, and not where the VM is now", async ({ page }) => {
  const reason = { code: "post_copy_lost", message: "the source was lost" };
  await serve(page, admin, { "/migrations/m40": { ...finished, id: "m40", reason } });
  await page.goto("/migrations/m41");
  await expect(page.getByText(`${finished.vm} was migrated to ${finished.to}`)).toBeVisible();
  await page.goto("/migrations/m40");
  await expect(page.getByText(reason.message)).toBeVisible();
});

test("a stopped VM is listed on the host to which it was moved, or on none", async ({ page }) => {
  const items = [
    vm("busy"),
    vm("idle", { state: "stopped" }),
    vm("moved", { state: "stopped", next_host: "host3" }),
  ];
  await serve(page, admin, { "/vms": { items, next_page: null } });
  await page.goto("/vms");
  const hostOf = (name: string) => page.getByRole("row", { name }).getByRole("link", { name: "host" });
  await expect(hostOf("busy")).toHaveText("host1");
  await expect(hostOf("moved")).toHaveText("host3");
  await expect(hostOf("idle")).toHaveCount(0);
});

for (const [path, resource] of [
  ["/vms/web", "/vms/web"],
  ["/vms/web/migrate", "/vms/web"],
  ["/hosts/host1", "/hosts/host1"],
  ["/networks/lan", "/networks/lan"],
  ["/firewall/front", "/firewall-policies/front"],
] as const) {
  test(`${path} has no buttons after its object was deleted`, async ({ page }) => {
    await serve(page, admin, { "/snapshots": { items: [], next_page: null } });
    await open(page, path);
    const buttons = page.getByRole("main").getByRole("button");
    await expect(buttons.first()).toBeVisible();
    await refuse(page, `GET ${resource}`, "object_not_found");
    await page.clock.fastForward(31_000);
    await expect(page.getByRole("alert")).toContainText("object_not_found");
    await expect(buttons).toHaveCount(0);
  });
}
