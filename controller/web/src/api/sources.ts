// The cluster's data sources, and the event subjects that refresh them.

import { list, one, type Source } from "./live";
import type {
  BackupPolicy,
  BackupStatus,
  BackupStore,
  BalanceMove,
  Ceph,
  Choices,
  Cluster,
  CrashConsole,
  DrainPlan,
  FirewallExplanation,
  FirewallPolicy,
  FirewallStatus,
  Host,
  HostChecks,
  Image,
  MaintenanceRun,
  Migration,
  Network,
  NotifyTarget,
  Operation,
  Page,
  Placement,
  Policy,
  Pool,
  PoolScan,
  ProblemList,
  Publication,
  Quota,
  ScheduledMaintenance,
  Silence,
  Snapshot,
  Token,
  TrashEntry,
  User,
  Vm,
  VmBackupList,
  Volume,
} from "./types";

/** The cluster status with `spare` (whether VMs could restart after a host loss), which the leader must compute. */
export const cluster: Source<Cluster> = one(
  "/cluster",
  { query: { spare: true } },
  ["cluster/", "controller/", "host/"],
  30_000,
);

/** The cluster status without `spare`. Polled often, because shutdown progress emits no cluster events. */
export const clusterStatus: Source<Cluster> = one("/cluster", {}, ["cluster/"], 3000);

/** Any event may begin or end a problem. Pools, witnesses and certificates change without events. */
export const problems: Source<ProblemList> = one("/problems", {}, [""], 5000);

export const policy: Source<Policy> = one("/cluster/policy", {}, ["cluster/"], 30_000);

export const balancePlan: Source<Page<BalanceMove>> = one("/cluster/balance-plan", {}, ["cluster/"], 30_000);

export const hosts: Source<Host[]> = list("/hosts", {}, ["host/"], 5000);

export const host = (name: string): Source<Host> =>
  one("/hosts/{host}", { path: { host: name } }, [`host/${name}`], 3000);

/** Polled rarely, because each read makes other hosts probe this host. Refresh with `touch("checks/NAME")`. */
export const hostChecks = (name: string): Source<HostChecks> =>
  one("/hosts/{host}/checks", { path: { host: name } }, [`host/${name}`, `checks/${name}`], 300_000);

export const drainPlan = (name: string, withData = false, stops = false): Source<DrainPlan> =>
  one(
    "/hosts/{host}/drain-plan",
    {
      path: { host: name },
      query: { ...(withData && { with_data: true }), ...(stops && { on_stuck: "stop" }) },
    },
    ["host/"],
    15_000,
  );

/** The events of runs and of their schedule are about the cluster. Refresh with `touch("maintenance/")`. */
const OF_MAINTENANCE = ["cluster/", "maintenance/"];

export const maintenanceRuns: Source<MaintenanceRun[]> = list(
  "/maintenance/runs",
  {},
  OF_MAINTENANCE,
  15_000,
);

/** Polled often, because most steps of a run emit no events. */
export const maintenanceRun = (number: number): Source<MaintenanceRun> =>
  one("/maintenance/runs/{run}", { path: { run: String(number) } }, OF_MAINTENANCE, 2000);

export const maintenanceSchedule: Source<ScheduledMaintenance> = one(
  "/maintenance/schedule",
  {},
  OF_MAINTENANCE,
  30_000,
);

export const vm = (name: string): Source<Vm> =>
  one("/vms/{vm}", { path: { vm: name } }, [`vm/${name}`], 5000);

export const vmCrash = (name: string): Source<CrashConsole> =>
  one("/vms/{vm}/crash", { path: { vm: name } }, [`vm/${name}`], 30_000);

export const stoppedVmsMatching = (search: string): Source<Page<Vm>> =>
  one("/vms", { query: { state: "stopped", search, limit: 100 } }, ["vm/"], 30_000);

/** The first VMs whose name, label or address contains `search`. Only for suggestions, so events do not refresh it. */
export const vmsMatching = (search: string): Source<Page<Vm>> =>
  one("/vms", { query: { search, limit: 100 } }, [], 60_000);

export const vmsOnHost = (host: string): Source<Page<Vm>> =>
  one("/vms", { query: { host, limit: 100 } }, ["vm/"], 10_000);

export const allVmsOnHost = (host: string): Source<Vm[]> =>
  list("/vms", { query: { host } }, ["vm/", "migration/"], 10_000);

export const placement = (name: string): Source<Placement> =>
  one("/vms/{vm}/placement", { path: { vm: name } }, [`vm/${name}`, "host/"], 15_000);

export const snapshotsOf = (name: string): Source<Snapshot[]> =>
  list("/snapshots", { query: { vm: name } }, [`vm/${name}`, "snapshot/"], 5000);

export const snapshots: Source<Snapshot[]> = list("/snapshots", {}, ["snapshot/"], 10_000);

export const migrationsOf = (name: string): Source<Page<Migration>> =>
  one("/migrations", { query: { vm: name, limit: 5 } }, ["migration/", `vm/${name}`], 15_000);

export const migrations: Source<Page<Migration>> = one(
  "/migrations",
  { query: { limit: 100 } },
  ["migration/"],
  3000,
);

/** Polled every `everyMs`, because migration progress emits no events. */
export const migration = (id: string, everyMs: number): Source<Migration> =>
  one("/migrations/{id}", { path: { id } }, [`migration/${id}`], everyMs);

/** Event subjects that refresh operations. Migrations and drains are operations too, but use their own subjects. */
const OF_OPERATIONS = ["operation/", "migration/", "host/"];

/** The list of operations, with active operations first. */
export const operations: Source<Page<Operation>> = one(
  "/operations",
  { query: { limit: 100 } },
  OF_OPERATIONS,
  15_000,
);

export const activeOperations: Source<Page<Operation>> = one(
  "/operations",
  { query: { active: true, limit: 99 } },
  OF_OPERATIONS,
  15_000,
);

export const activeOperationsOn = (subject: string): Source<Page<Operation>> =>
  one("/operations", { query: { subject, active: true } }, [...OF_OPERATIONS, subject], 15_000);

export const operation = (id: string, everyMs: number): Source<Operation> =>
  one("/operations/{id}", { path: { id } }, [`operation/${id}`], everyMs);

export const volumesMatching = (search: string): Source<Page<Volume>> =>
  one("/volumes", { query: { search, limit: 200 } }, ["volume/"], 30_000);

/** Polled every `everyMs`, because the progress of an import or a move emits no events. */
export const volume = (name: string, everyMs: number): Source<Volume> =>
  one("/volumes/{volume}", { path: { volume: name } }, [`volume/${name}`], everyMs);

export const trash: Source<TrashEntry[]> = list("/trash", {}, ["trash/", "volume/"], 10_000);

export const pools: Source<Pool[]> = list("/pools", {}, ["pool/", "host/", "volume/"], 10_000);

/** Polled every `everyMs`. Each read makes the leader ask Ceph. Refresh with `touch("ceph/")`. */
export const ceph = (everyMs: number): Source<Ceph> => one("/ceph", {}, ["ceph/", "pool/", "host/"], everyMs);

/** A scan makes a host read the whole pool, so events do not trigger a rescan. */
export const poolScan = (name: string): Source<PoolScan> =>
  one("/pools/{pool}/scan", { path: { pool: name } }, [`scan/${name}`], 300_000);

export const networks: Source<Network[]> = list("/networks", {}, ["network/"], 30_000);

export const network = (name: string): Source<Network> =>
  one("/networks/{network}", { path: { network: name } }, [`network/${name}`], 30_000);

export const firewallPolicies: Source<FirewallPolicy[]> = list(
  "/firewall-policies",
  {},
  ["firewall/"],
  30_000,
);

export const firewallPolicy = (name: string): Source<FirewallPolicy> =>
  one("/firewall-policies/{firewall}", { path: { firewall: name } }, [`firewall/${name}`], 30_000);

export const firewallStatus = (filter: { policy?: string; vm?: string }): Source<Page<FirewallStatus>> =>
  one("/firewall-status", { query: { ...filter, limit: 200 } }, ["firewall/"], 5000);

export const firewallExplanation = (from: string, to: string, service: string): Source<FirewallExplanation> =>
  one("/firewall-explanation", { query: { from, to, service } }, ["firewall/"], 5000);

export const images: Source<Image[]> = list("/images", {}, ["host/", "image/"], 30_000);

export const backupStores: Source<BackupStore[]> = list("/backup-stores", {}, ["backup-store/"], 30_000);

export const backupPolicies: Source<BackupPolicy[]> = list(
  "/backup-policies",
  {},
  ["backup-policy/"],
  30_000,
);

/** `vm` is a name or a UUID. */
export const backupStatusOf = (vm: string): Source<BackupStatus[]> =>
  list("/backup-status", { query: { vm } }, ["operation/"], 5000);

/** Events refresh it, because all work on backups is an operation. Polled rarely, because it has a row for each VM. */
export const backupStatuses: Source<BackupStatus[]> = list(
  "/backup-status",
  {},
  ["backup-store/", "operation/"],
  300_000,
);

/** Backups of `vm`, or each VM's newest if null. Queries the stores, so only `touch("backups/")` refreshes early. */
export const storedBackups = (vm: string | null): Source<VmBackupList> =>
  one("/backups", { query: { vm } }, ["backups/"], 300_000);

export const notifyTargets: Source<NotifyTarget[]> = list("/notify-targets", {}, ["notify/"], 10_000);

export const silences: Source<Silence[]> = list("/silences", {}, ["cluster/"], 10_000);

export const users: Source<User[]> = list("/users", {}, ["user/"], 15_000);

export const quotas: Source<Quota[]> = list("/quotas", {}, ["cluster/", "volume/"], 10_000);

/** Polled, because teams get no events about what is published to them. */
export const publications: Source<Publication[]> = list("/publications", {}, ["cluster/", "vm/"], 10_000);

/** The names of the networks and pools that the user may use. Teams cannot read `pools`. */
export const choices: Source<Choices> = one("/choices", {}, ["cluster/", "vm/"], 10_000);

export const tokens: Source<Token[]> = list("/tokens", {}, ["token/", "user/"], 15_000);
