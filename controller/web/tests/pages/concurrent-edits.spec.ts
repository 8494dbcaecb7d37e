// A dialog sends only what was edited, and conflicts only with other people's changes of the same field.

import { expect, type Page, test } from "@playwright/test";

import { backupPolicy, backupStore } from "./backup-fixtures";
import { firewallPolicy } from "./firewall-fixtures";
import { admin, answer, cluster, host, lan, serve, users, vm } from "./fixtures";
import { chatTarget } from "./notify-fixtures";
import { click, onChange, submit } from "./steps";

interface Case {
  url: string;
  /** The button that opens the dialog. */
  opener: string;
  saver?: string;
  /** The object, and the mocked responses that contain it. */
  object: object;
  answers: (object: object) => Record<string, unknown>;
  /** Somebody else's change of other fields. */
  theirs: object;
  edit: (page: Page) => Promise<unknown>;
  request: string;
  body: object;
}

const listAt = (path: string) => (object: object) => ({ [path]: { items: [object], next_page: null } });
const at = (path: string) => (object: object) => ({ [path]: object });
const fill = (label: string, text: string) => (page: Page) =>
  page.getByRole("dialog").getByLabel(label).first().fill(text);
const quota = { label: "team=web", vcpus: 32, memory_mib: 1024, storage_mib: null };
const usage = { used_vcpus: 0, used_memory_mib: 0, used_storage_mib: 0 };

const CASES: Record<string, Case> = {
  "a user": {
    url: "/access",
    opener: "Change eve",
    object: { ...users[0], name: "eve" },
    answers: (user) => ({ ...listAt("/users")(user), "/users/eve": user }),
    theirs: { disabled: true, roles: [] },
    edit: fill("New password", "correct horse battery"),
    request: "PATCH /users/eve",
    body: { password: "correct horse battery" },
  },
  "a backup policy": {
    url: "/backups/policies",
    opener: `Change ${backupPolicy.name}`,
    object: backupPolicy,
    answers: listAt("/backup-policies"),
    theirs: { keep: { ...backupPolicy.keep, daily: 365 } },
    edit: fill("Times of day", "04:30"),
    request: `PATCH /backup-policies/${backupPolicy.name}`,
    body: { times: ["04:30"] },
  },
  "a backup store": {
    url: "/backups/stores",
    opener: "Change far",
    object: backupStore,
    answers: listAt("/backup-stores"),
    theirs: { object_lock_days: 99 },
    edit: fill("Address", "/mnt/new"),
    request: "PATCH /backup-stores/far",
    body: { url: "/mnt/new" },
  },
  "a notification target": {
    url: "/notifications",
    opener: "Change chat",
    saver: "Test and save",
    object: chatTarget,
    answers: listAt("/notify-targets"),
    theirs: { severity: "critical" },
    edit: fill("URL", "https://chat.example/new"),
    request: "PATCH /notify-targets/chat",
    body: { url: "https://chat.example/new" },
  },
  "a host's labels": {
    url: "/hosts/host1",
    opener: "Change labels",
    object: host("host1", { labels: ["rack=a"] }),
    answers: at("/hosts/host1"),
    theirs: { labels: ["gpu=yes", "rack=a"] },
    edit: async (page) => {
      // The page behind the dialog has learnt of the new label.
      await expect(page.getByText("gpu=yes").first()).toBeAttached();
      await page.getByRole("combobox", { name: "Labels" }).fill("zone=far");
    },
    request: "PATCH /hosts/host1",
    body: { labels: { zone: "far" } },
  },
  "a quota": {
    url: "/access",
    opener: "Change the quota of team=web",
    object: { ...quota, ...usage },
    answers: listAt("/quotas"),
    theirs: { memory_mib: 4096 },
    edit: fill("vCPUs", ""),
    request: "POST /quotas",
    body: { label: "team=web", vcpus: null },
  },
  "a new quota for a team that has one": {
    url: "/access",
    opener: "New quota",
    object: { ...quota, ...usage },
    answers: listAt("/quotas"),
    theirs: {},
    edit: (page) => fill("Team", "team=web")(page).then(() => fill("Storage", "1")(page)),
    request: "POST /quotas",
    body: { label: "team=web", storage_mib: 1024 },
  },
  "a network": {
    url: "/networks/lan",
    opener: "Change addresses",
    object: lan,
    answers: at("/networks/lan"),
    theirs: { excluded: ["10.20.0.99"] },
    edit: fill("DNS servers", "10.20.0.53"),
    request: "PATCH /networks/lan",
    body: { dns: ["10.20.0.53"] },
  },
  "the cluster's policy": {
    url: "/cluster",
    opener: "Change the policy",
    object: cluster.policy,
    answers: at("/cluster/policy"),
    theirs: { balance: !cluster.policy.balance },
    edit: fill("Host failures", "3"),
    request: "PATCH /cluster/policy",
    body: { failures_to_tolerate: 3 },
  },
  "a firewall policy": {
    url: "/firewall/front",
    opener: "Change",
    object: firewallPolicy,
    answers: at("/firewall-policies/front"),
    theirs: { vms: "env=test", revision: 99 },
    edit: (page) => page.getByLabel("Filter outbound").check(),
    request: "POST /firewall-policies/front/replace",
    body: { vms: "env=test", inbound: firewallPolicy.inbound, outbound: [], revision: 99 },
  },
};

for (const [name, each] of Object.entries(CASES)) {
  test(`saving ${name} keeps somebody else's change`, async ({ page }) => {
    const object = structuredClone(each.object);
    const bodies: unknown[] = [];
    await serve(page, admin, each.answers(object));
    await onChange(page, each.request, (body) => {
      bodies.push(body);
      return object;
    });
    await page.goto(each.url);
    await click(page, each.opener);
    await expect(page.getByRole("dialog")).toBeVisible();
    Object.assign(object, each.theirs);
    await each.edit(page);
    await submit(page, each.saver ?? "Save");
    expect(bodies).toEqual([each.body]);
  });
}

/** Opens the note of a VM whose mock checks `If-Match`. `beforeChange` runs when a change arrives. */
async function editNote(page: Page, beforeChange = (): unknown => null) {
  const web = vm("web");
  const etag = () => `"${web.spec.labels.length} ${web.spec.note ?? ""}"`;
  await serve(page);
  await page.route("**/api/v1/vms/web", (route) => {
    const request = route.request();
    if (request.method() === "PATCH") {
      beforeChange();
      const isStale = (request.headers()["if-match"] ?? etag()) !== etag();
      if (isStale) return answer(route, { error: { code: "changed", message: "other revision" } }, 412);
      Object.assign(web.spec, request.postDataJSON());
    }
    return route.fulfill({ json: web, headers: { ETag: etag() } });
  });
  await page.goto("/vms/web");
  await click(page, "Edit the note");
  await page.getByRole("textbox", { name: "Note" }).fill("mine");
  return web;
}

test("a note is saved after somebody has changed a label", async ({ page }) => {
  const { spec } = await editNote(page);
  spec.labels.push("env=prod");
  await submit(page, "Save");
  expect(spec.note).toBe("mine");
});

test("a note that arrives during the save is shown, and overwritten only by a second save", async ({
  page,
}) => {
  const web = await editNote(page, () => (web.spec.note = "theirs"));
  await click(page, "Save");
  await expect(page.getByRole("dialog")).toContainText('somebody has changed note to "theirs"');
  expect(web.spec.note).toBe("theirs");
  await submit(page, "Save");
  expect(web.spec.note).toBe("mine");
});

test("a note is not saved on another VM with the same name", async ({ page }) => {
  const web = await editNote(page);
  web.uuid = "another";
  await click(page, "Save");
  await expect(page.getByRole("dialog")).toContainText("web is now another VM");
  expect(web.spec.note).toBeNull();
});
