// Maps URLs to pages. Patterns must be literals: scripts/addresses.ts reads them for the controller.

import { Fragment, type JSX } from "preact";

import { seesCluster } from "./api/session";
import { match, type Params } from "./lib/path";
import { ConsolePage } from "./pages/console";
import { HostPage } from "./pages/host/page";
import { HostsPage } from "./pages/hosts";
import { MaintenancePage } from "./pages/maintenance/page";
import { AccessPage } from "./pages/access/page";
import { ActivityPage } from "./pages/activity/page";
import { JoinPage } from "./pages/join";
import { MigratePage } from "./pages/migrate/page";
import { MigrationPage } from "./pages/migration/page";
import { MigrationsPage } from "./pages/migrations";
import { MissingPage } from "./pages/missing";
import { NewVmPage } from "./pages/new-vm/page";
import { OperationsPage } from "./pages/operations";
import { OverviewPage } from "./pages/overview";
import { VmPage } from "./pages/vm/page";
import { VmsPage } from "./pages/vms/page";
import { lazy } from "./parts/layout/lazy";

const ScreenPage = lazy("The screen", async () => (await import("./pages/screen/page")).ScreenPage);
const StoragePage = lazy("The storage page", async () => (await import("./pages/storage/page")).StoragePage);
const BackupsPage = lazy("The backups page", async () => (await import("./pages/backups/page")).BackupsPage);
const VmBackupsPage = lazy(
  "The list of backups",
  async () => (await import("./pages/backups/page")).VmBackupsPage,
);
const NetworksPage = lazy<object>(
  "The list of networks",
  async () => (await import("./pages/networks/list")).NetworksPage,
);
const NetworkPage = lazy("The network page", async () => (await import("./pages/networks/page")).NetworkPage);
const FirewallPage = lazy<object>(
  "The firewall page",
  async () => (await import("./pages/firewall/list")).FirewallPage,
);
const FirewallPolicyPage = lazy(
  "The policy page",
  async () => (await import("./pages/firewall/page")).FirewallPolicyPage,
);
const NotificationsPage = lazy<object>(
  "The notifications page",
  async () => (await import("./pages/notifications/page")).NotificationsPage,
);
const ClusterPage = lazy<object>(
  "The cluster page",
  async () => (await import("./pages/cluster/page")).ClusterPage,
);
const MaintenanceRunsPage = lazy<object>(
  "The maintenance page",
  async () => (await import("./pages/maintenance/runs/page")).MaintenanceRunsPage,
);

// Pages that create objects use URLs that cannot clash with an object's name.
const ROUTES: readonly (readonly [pattern: string, page: (params: Params) => JSX.Element])[] = [
  ["/", () => (seesCluster() ? <OverviewPage /> : <VmsPage />)],
  ["/vms", () => <VmsPage />],
  ["/add/vm", () => <NewVmPage />],
  ["/vms/:vm", ({ vm = "" }) => <VmPage name={vm} />],
  ["/vms/:vm/migrate", ({ vm = "" }) => <MigratePage name={vm} />],
  ["/vms/:vm/console", ({ vm = "" }) => <ConsolePage name={vm} />],
  ["/vms/:vm/screen", ({ vm = "" }) => <ScreenPage name={vm} />],
  ["/hosts", () => <HostsPage />],
  ["/add/host", () => <JoinPage />],
  ["/hosts/:host", ({ host = "" }) => <HostPage name={host} />],
  ["/storage", () => <StoragePage tab="Volumes" />],
  ["/storage/images", () => <StoragePage tab="Images" />],
  ["/storage/pools", () => <StoragePage tab="Pools" />],
  ["/storage/ceph", () => <StoragePage tab="Ceph" />],
  ["/storage/trash", () => <StoragePage tab="Trash" />],
  ["/backups", () => <BackupsPage tab="Status" />],
  ["/backups/contents", () => <BackupsPage tab="Contents" />],
  ["/backups/stores", () => <BackupsPage tab="Stores" />],
  ["/backups/policies", () => <BackupsPage tab="Policies" />],
  ["/backups/vms/:uuid", ({ uuid = "" }) => <VmBackupsPage uuid={uuid} />],
  ["/networks", () => <NetworksPage />],
  ["/networks/:network", ({ network = "" }) => <NetworkPage name={network} />],
  ["/firewall", () => <FirewallPage />],
  ["/firewall/:policy", ({ policy = "" }) => <FirewallPolicyPage name={policy} />],
  ["/cluster", () => <ClusterPage />],
  ["/maintenance", () => (seesCluster() ? <MaintenanceRunsPage /> : <MissingPage />)],
  ["/maintenance/:host", ({ host = "" }) => <MaintenancePage name={host} />],
  ["/operations", () => <OperationsPage />],
  ["/activity", () => <ActivityPage />],
  ["/notifications", () => <NotificationsPage />],
  ["/access", () => <AccessPage />],
  ["/migrations", () => <MigrationsPage />],
  ["/migrations/:id", ({ id = "" }) => <MigrationPage id={id} />],
];

/** The page at `path`. */
export function pageAt(path: string): JSX.Element {
  for (const [pattern, page] of ROUTES) {
    const params = match(pattern, path);
    // The key resets the page's state when the path changes, for example to another VM.
    if (params) return <Fragment key={path}>{page(params)}</Fragment>;
  }
  return <MissingPage />;
}
