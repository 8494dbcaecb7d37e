// Common workflows with real guests, on a new development cluster. Each test builds on the previous one.

import { expect, type Page, test } from "@playwright/test";

import { call, logIn, password } from "./session";
import { failOnPageErrors, hostOf, ping, terminal } from "./steps";

/** Command line that keeps the probe guest's load low. */
const CMDLINE = "own=4M rate=200 hz=100";
const MARKUP = "<img src=/none onerror=alert(1)>";

test.describe.configure({ mode: "serial" });
test.use({ viewport: { width: 1100, height: 680 } });

failOnPageErrors();

/** Creates a VM from the VM list, and waits on its page until it runs. */
async function createVm(page: Page, name: string): Promise<void> {
  await page.getByRole("link", { name: "New VM" }).first().click();
  await page.getByLabel("Name").fill(name);
  await page.getByLabel("vCPUs").fill("1");
  await page.getByLabel("Memory, MiB").fill("32");
  await page.getByLabel("Boots from").selectOption("kernel");
  await page.getByLabel("Kernel", { exact: true }).fill("probe");
  await page.getByLabel("Command line").fill(CMDLINE);
  await page.getByRole("button", { name: "Create" }).click();
  await expect(page.getByRole("region", { name: "Status" })).toContainText(/Runs on\s*host\d/);
}

test("a new VM starts, and answers on its console", async ({ page }) => {
  await logIn(page, "/vms");
  await createVm(page, "shop");
  await page.getByRole("link", { name: "Console" }).click();
  await ping(page, "hello");
});

test("input during a migration is answered once and in order", async ({ page, context }) => {
  const typist = await context.newPage();
  let output = "";
  typist.on("websocket", (socket) =>
    socket.on("framereceived", ({ payload }) => {
      if (typeof payload !== "string") output += payload.toString();
    }),
  );
  await logIn(typist, "/vms/shop/console");
  const target = (await hostOf(typist, "shop")) === "host2" ? "host3" : "host2";
  await page.goto("/vms/shop/migrate");
  await expect(page.getByText(/s blackout/)).toHaveCount(2);

  const typed: string[] = [];
  const typeNext = async () => {
    const word = `line-${typed.length}.`;
    typed.push(word);
    await typist.keyboard.type(`ping ${word}\n`, { delay: 20 });
  };
  await ping(typist, "before");
  const moved = page.getByText(`shop was migrated to ${target}`);
  const keepTyping = async () => {
    do await typeNext();
    while (!(await moved.isVisible()));
  };
  await Promise.all([
    keepTyping(),
    page.getByRole("button", { name: `Migrate to ${target}` }).click(),
    expect(moved).toBeVisible(),
  ]);
  await ping(typist, "after");
  expect(output.match(/(?<=probe pong )line-\S*/g)).toEqual(typed);
  expect(output.match(/probe up /g)).toHaveLength(1);
  expect(output).not.toMatch(/LOST|BACK|unknown command/);
  expect(await hostOf(page, "shop")).toBe(target);
});

test("a host is drained until it is safe to reboot, and gets its VM back", async ({ page }) => {
  await logIn(page, "/");
  const host = await hostOf(page, "shop");
  await page.goto(`/maintenance/${host}`);
  await expect(page.getByText("1 of 1 VM can be migrated")).toBeVisible();
  await page.getByLabel("Reason").fill("new disks");
  await page.getByRole("button", { name: `Drain ${host}` }).click();
  await expect(page.getByRole("heading", { name: `${host} is empty: safe to reboot` })).toBeVisible();
  expect(await hostOf(page, "shop")).not.toBe(host);

  await page.getByRole("link", { name: "Overview" }).click();
  await expect(page.getByRole("region", { name: "Controllers" })).toContainText("leader");
  await expect(page.getByRole("region", { name: "Hosts" })).toContainText(host);
  await expect(page.getByRole("row", { name: /^host\d.*%/ })).toHaveCount(3);
  await page.goBack();
  await page.getByRole("button", { name: "Restore and migrate VMs back" }).click();
  await expect(page.getByRole("button", { name: `Drain ${host}` })).toBeVisible();
  await expect(page.getByText(`Back on ${host}: shop`)).toBeVisible();
  expect(await hostOf(page, "shop")).toBe(host);
});

test("markup from guests and users is escaped", async ({ page }) => {
  const expectText = async () => {
    await expect(page.getByRole("main")).toContainText(MARKUP);
    await expect(page.locator("img[onerror]")).toHaveCount(0);
  };
  await logIn(page, "/vms/shop/console");
  await ping(page, MARKUP);
  await expectText();

  await call(page, "POST /vms", { name: MARKUP, kernel: "probe" }, 400);
  await call(page, "POST /vms", {
    name: "markup",
    kernel: "probe",
    cmdline: MARKUP,
    cloud_init: { user_data: `#cloud-config\n# ${MARKUP}` },
  });
  await call(page, "POST /hosts/host1/cordon", { reason: MARKUP });
  for (const path of ["/vms/markup", "/hosts/host1", "/activity"]) {
    await page.goto(path);
    await expectText();
  }
  await call(page, "POST /hosts/host1/uncordon");
});

test("a viewer sees a VM, and can neither stop it nor use its console", async ({ page, context }) => {
  await logIn(page, "/");
  await call(page, "POST /users", { name: "vera", password, roles: [{ role: "viewer" }] });
  await context.clearCookies();
  await logIn(page, "/vms/shop", "vera");
  await expect(page.getByRole("button", { name: "Stop" })).toHaveAccessibleDescription(
    /Requires the role vm-user/,
  );
  await page.goto("/vms/shop/console");
  await expect(page.getByText("Requires the role vm-user")).toBeVisible();
  // The controller also rejects direct requests.
  await call(page, "POST /vms/shop/stop", undefined, 403);
  await call(page, "POST /migrations", { vm: "shop", to: "host1" }, 403);
});

test("a label-scoped operator creates a VM and sees no others", async ({ page, context }) => {
  await logIn(page, "/");
  await call(page, "POST /users", { name: "otto", password, roles: [{ role: "operator", vms: "team=web" }] });
  await call(page, "POST /publications", { kind: "image", name: "probe", teams: ["team=web"] });
  await context.clearCookies();
  await logIn(page, "/", "otto");
  await createVm(page, "blog");
  await expect(page.getByRole("alert")).toHaveCount(0);
  const places = page.getByRole("navigation", { name: "Pages" }).getByRole("link");
  await expect(places).toHaveText([
    "VMs",
    "Migrations",
    "Storage",
    "Backups",
    "Networks",
    "Firewall",
    /^Operations/,
    "Activity",
    "Access",
  ]);
  await places.first().click();
  await expect(page.getByRole("link", { name: "blog" })).toBeVisible();
  await expect(page.getByRole("link", { name: "shop" })).toHaveCount(0);
});

test("a volume is created on the Storage page, and deleted", async ({ page }) => {
  await logIn(page, "/storage");
  const dialog = page.getByRole("dialog");
  const row = page.getByRole("row", { name: /^scratch/ });
  await page.getByRole("button", { name: "New volume" }).click();
  await dialog.getByLabel("Name").fill("scratch");
  await dialog.getByLabel("Size").fill("16M");
  await dialog.getByRole("button", { name: "Create" }).click();
  await expect(row).toContainText(/16 MiB.*ready/);
  await row.getByRole("button", { name: "Delete scratch" }).click();
  await dialog.getByRole("button", { name: "Delete scratch" }).click();
  await expect(row).toHaveCount(0);
});

test("a console resumes when its VM is stopped and started again", async ({ page }) => {
  await logIn(page, "/vms/shop/console");
  await ping(page, "first");
  await call(page, "POST /vms/shop/stop");
  await expect(page.getByText("Keyboard input is ignored")).toBeVisible();
  await call(page, "POST /vms/shop/start");
  await expect(terminal(page)).toContainText(/shop was restarted.*probe up.*probe t=/);
  await ping(page, "second");
});
