// A mock of a busy cluster, for page tests and screenshots. Its responses follow the REST schema.

import type { Page as Tab, Route } from "@playwright/test";

import type {
  AuditRecord,
  Availability,
  Cluster,
  DryRun,
  Event,
  Forecast,
  Host,
  Image,
  Migration,
  Network,
  Operation,
  OperationStep,
  Placement,
  Pool,
  Session,
  Snapshot,
  Token,
  TrashEntry,
  User,
  Vm,
  Volume,
} from "../../src/api/types";
import { isActive } from "../../src/lib/states";
import { backupPolicy, backupStatuses, backupStore, ofVm, vmBackup } from "./backup-fixtures";
import { ceph } from "./ceph-fixtures";
import { firewallPolicy, firewallStatus } from "./firewall-fixtures";
import { checkQuery } from "./known-query";
import { currentLoad, loadHistory } from "./load-fixtures";
import { earlierRun, pausedRun, schedule, updates } from "./maintenance-fixtures";
import { chatTarget, silence } from "./notify-fixtures";
import { problems } from "./problem-fixtures";

const GIB = 2 ** 30;
const now = Date.now();
export const UUID = "3f2b8c1e-7a54-4d09-9e6b-52c0d1a7f438";

export const admin: Session = {
  caller: "user/ada",
  user: "ada",
  roles: [{ role: "admin", vms: null }],
  token: null,
};

export const viewer: Session = {
  ...admin,
  caller: "user/vic",
  user: "vic",
  roles: [{ role: "viewer", vms: null }],
};

export function status(
  summary: string,
  tone: Vm["status"]["tone"],
  changes: Partial<Vm["status"]> = {},
): Vm["status"] {
  return { summary, tone, conditions: [], notes: [], ...changes };
}

export function host(name: string, changes: Partial<Host> = {}): Host {
  return {
    name,
    state: "up",
    status: status("up", "good"),
    labels: ["rack=a"],
    vms: 12,
    cpus: 32,
    used_vcpus: 48,
    memory_mib: 256 * 1024,
    used_memory_mib: 150 * 1024,
    agent_addr: "10.0.0.11:7100",
    second_ip: null,
    lost_link: null,
    witnesses: ["host1", "host2", "host3"],
    witness_problem: null,
    migration_ip: "10.1.0.11",
    migration_bandwidth_mib_s: null,
    version: "0.1.0",
    vmm: { version: "0.1.0", build: "a1b2c3d4" },
    device_model: 10,
    firmware: ["bios", "uefi"],
    boot_id: "5b0e",
    images: [],
    kvm_caps: [],
    cpu_features: [],
    optional_cpu_features: [],
    cpu_extensions: [],
    tsc_khz: 2_400_000,
    tsc_scaling: true,
    address_bits: 46,
    certificate_until_s: now / 1000 + 300 * 86_400,
    pools: ["default", "fast"],
    pool_status: [
      {
        name: "default",
        size_bytes: 4000 * GIB,
        free_bytes: 1900 * GIB,
        clones_instantly: null,
        problem: null,
      },
      { name: "fast", size_bytes: 800 * GIB, free_bytes: 46 * GIB, clones_instantly: null, problem: null },
    ],
    ceph: null,
    networks: ["lan", "storage"],
    vxlan: "10.1.0.11",
    networking: "ok",
    nat: "ok",
    firewall: "ok",
    bridges: [],
    sandbox: "ok",
    exports: "ok",
    bmc: null,
    bmc_identity: null,
    bmc_check_problem: null,
    bmc_problem: null,
    problem: null,
    outage: null,
    unreachable: null,
    fenced_ms: null,
    quarantined_ms: null,
    cordon: null,
    drain: null,
    updates: updates(),
    registered_ms: now - 40 * 86_400_000,
    changed_ms: now - 3_600_000,
    ...changes,
  };
}

export function drainedHost(name: string, changes: Partial<Host["drain"]> = {}): Host {
  return host(name, {
    status: status("in maintenance", "off", { conditions: ["cordoned", "drained"] }),
    vms: 0,
    used_memory_mib: 0,
    used_vcpus: 0,
    cordon: { reason: "new fans", requested_by: "user/ada", since_ms: now - 500_000 },
    drain: {
      phase: "empty",
      on_stuck: "fail",
      with_data: false,
      data_obstacle: null,
      remaining_data: null,
      side_effects: [],
      gateway_warning: null,
      ignore_ceph: false,
      ceph_obstacle: null,
      deadline_ms: now + 1_000_000,
      started_ms: now - 500_000,
      requested_by: "user/ada",
      reason: null,
      vms: [
        { vm: "web-003", step: "moved", to: "host1", stopped: false, restarting: false, reason: null },
        { vm: "db-001", step: "moved", to: "host2", stopped: false, restarting: false, reason: null },
      ],
      waits: [],
      ...changes,
    },
  });
}

export const hosts: Host[] = [
  host("host1"),
  host("host2", {
    vms: 19,
    used_memory_mib: 238 * 1024,
    used_vcpus: 71,
    labels: ["rack=a", "tier=gold"],
    updates: updates({ packages: 12, reboot_needed: true }),
  }),
  { ...drainedHost("host3"), labels: ["rack=b"] },
  host("host4", {
    state: "down",
    status: status("down", "bad", {
      notes: [
        {
          tone: "bad",
          code: "host_down",
          message:
            "host4 is lost. Its highly available VMs restart on other hosts, and the others wait until it is back. If it is powered off, run `ctl host confirm-off host4`",
        },
      ],
    }),
    vms: 3,
    labels: ["rack=b"],
    changed_ms: now - 140_000,
    updates: null,
  }),
];

const STATES = [
  "running",
  "running",
  "running",
  "running",
  "running",
  "running",
  "stopped",
  "running",
] as const;

const TONES: Partial<Record<Vm["state"], Vm["status"]["tone"]>> = {
  running: "good",
  stopped: "off",
  failed: "bad",
  unknown: "bad",
};

/** Unless `changes` has a status, the VM has that of its plain state and its reason. */
export function vm(name: string, changes: Partial<Vm> = {}): Vm {
  const { state = "running", reason } = changes;
  const tone = TONES[state] ?? "warn";
  return {
    name,
    uuid: UUID,
    state,
    status: status(state, tone, { notes: reason ? [{ ...reason, tone }] : [] }),
    placement: { host: "host1", epoch: 4 },
    next_host: null,
    wanted_running: true,
    reason: null,
    vmm: { version: "0.1.0", build: "a1b2c3d4" },
    upgrade_due: false,
    memory: { target_mib: 4096, actual_mib: 4096, driver: true },
    cdrom_problem: null,
    io_limits_ignored: false,
    migration: null,
    snapshot: null,
    restoring: null,
    restoring_backup: null,
    operation: null,
    last_migration: "m41",
    forwards: [],
    spec: {
      vcpus: 4,
      max_vcpus: null,
      disk_limits: null,
      nic_limits: null,
      memory_mib: 4096,
      boot: "direct",
      boot_order: ["disk", "cdrom"],
      boot_once: null,
      boot_disk: `${name}-root`,
      cd_drive: false,
      cdrom: null,
      uefi_variables: null,
      kernel: null,
      initrd: null,
      cmdline: "",
      cpu_profile: "baseline",
      restart: "on-failure",
      priority: "normal",
      autostart: false,
      protected: false,
      migration_policy: {
        max_downtime_ms: null,
        max_throttle_percent: null,
        allow_postcopy: null,
        bandwidth_mib_s: null,
      },
      host: null,
      rules: ["apart web", "on rack=a (preferred)"],
      placement_rules: [
        { kind: "apart", name: "web", preferred: false },
        { kind: "on", name: "rack=a", preferred: true },
      ],
      labels: ["team=web", "tier=1"],
      note: null,
      disks: [
        {
          volume: `${name}-root`,
          read_only: false,
          serial: null,
          error: null,
          trouble: null,
          limits: null,
          io_path: null,
          detaching: false,
        },
        {
          volume: "shared-tools",
          read_only: true,
          serial: null,
          error: null,
          trouble: null,
          limits: null,
          io_path: null,
          detaching: false,
        },
      ],
      nics: [
        {
          network: "lan",
          mac: "52:54:00:12:34:56",
          ip: "10.20.0.17",
          seen: ["10.20.0.17"],
          problem: null,
          unplugged: false,
          detaching: false,
          link_down: false,
          addresses: [],
          macs: [],
          vlans: [],
          limits: null,
        },
      ],
      balloon: true,
      memory_target_mib: 4096,
      virtio_console: true,
      vsock: true,
      guest_agent: true,
      rng: true,
      cloud_init: null,
    },
    restarts: 0,
    optional_cpu_features: [],
    without_lease: false,
    broken_rules: [],
    no_failover: null,
    own_host_only: null,
    last_crash: null,
    guest: null,
    deleting: false,
    restarting: false,
    left_behind: null,
    trash_entry: null,
    created_ms: now - 40 * 86_400_000,
    started_ms: now - 5 * 86_400_000,
    started_because: null,
    next_start_ms: null,
    changed_ms: now - 5 * 86_400_000,
    ...changes,
  };
}

const unplaced = {
  code: "no_host_fits",
  message:
    "no suitable host for batch-7 (16 vCPUs, 96 GiB): host1: not enough memory; host2: not enough memory; host3: cordoned; host4: down",
};

export const troubled: Vm[] = [
  vm("batch-7", { state: "pending", placement: { host: null, epoch: 0 }, reason: unplaced }),
  vm("build-2", {
    state: "failed",
    reason: { code: "boot_not_found", message: "nothing on the first disk can be booted" },
    next_start_ms: now + 40_000,
  }),
  vm("legacy-db", { state: "unknown", placement: { host: "host4", epoch: 9 } }),
];

/** Sorted by name, as in the REST API. */
export const vms: Vm[] = [
  ...troubled,
  ...Array.from({ length: 20_000 }, (_, index) => {
    const state = STATES[index % STATES.length] ?? "running";
    return vm(`web-${String(index).padStart(5, "0")}`, {
      state,
      wanted_running: state === "running",
      ...(index === 2 && { migration: "m42", status: status("migrating", "busy") }),
      placement: { host: `host${(index % 2) + 1}`, epoch: 1 },
    });
  }),
];

export const availability: Availability = {
  witnesses: [1, 2, 3].map((number) => ({
    name: `host${number}`,
    is_controller: false,
    addrs: [`10.0.0.1${number}:7102`],
    answers: true,
    hosts_unreached: 0,
  })),
  hosts_up: 3,
  hosts_with_witnesses: 3,
  witness_obstacle: null,
  witness_choice: { mode: "hosts", hosts: [] },
  blocks_failover: [],
  pauses_guests: [],
  undecided_hosts: [],
  warnings: [],
};

export const cluster: Cluster = {
  id: "prod",
  leader: "c1",
  term: 7,
  applied: 918_273,
  answered_by: "c2",
  members: [
    {
      id: 1,
      name: "c1",
      addr: "10.0.0.1:7001",
      second_ip: null,
      lost_link: null,
      role: "leader",
      matched: 918_273,
      certificate_until_s: null,
    },
    {
      id: 2,
      name: "c2",
      addr: "10.0.0.2:7001",
      second_ip: null,
      lost_link: null,
      role: "follower",
      matched: 918_273,
      certificate_until_s: null,
    },
    {
      id: 3,
      name: "c3",
      addr: "10.0.0.3:7001",
      second_ip: null,
      lost_link: null,
      role: "unreachable",
      matched: 910_002,
      certificate_until_s: null,
    },
  ],
  settings: {
    lease_ms: 5000,
    start_delay_ms: 0,
    fence_after_ms: 0,
    team_images: false,
    trash_retention_ms: 86_400_000,
    migration_policy: {
      max_downtime_ms: null,
      max_throttle_percent: null,
      allow_postcopy: null,
      bandwidth_mib_s: null,
    },
    drift_margin_ms: 500,
    heartbeat_ms: 1000,
    max_downtime_ms: 300,
    prepare_timeout_ms: 10_000,
    stall_timeout_ms: 30_000,
    switchover_timeout_ms: 5000,
    allow_plaintext: false,
  },
  policy: { failures_to_tolerate: 1, enforce: false, balance: true },
  no_spare: null,
  spare_known: true,
  failure_tolerance: { verdict: "yes", message: "all VMs could restart on the remaining hosts" },
  no_failover: null,
  staying_down: [],
  availability,
  ca_until_s: now / 1000 + 3000 * 86_400,
  renews_certificates: true,
  no_state_backup: null,
  awaited_hosts: null,
  awaited_confirmation: null,
  shutdown: null,
  feature_level: { current: 3, supported: 3, held: false },
};

export const forecast: Forecast = {
  converges: true,
  reason: null,
  total_ms: 4200,
  total_range_ms: { low: 2100, high: 8400 },
  bytes: 4.4 * GIB,
  disk_bytes: 0,
  disk_ms: 0,
  rounds: 5,
  blackout_us: 18_000,
  blackout_range_us: { low: 12_000, high: 48_000 },
  max_downtime_ms: 300,
  throttle_percent: 0,
  dirty_bytes_per_s: 60 * 2 ** 20,
  bandwidth_bytes_per_s: 1100 * 2 ** 20,
  bandwidth_source: "receipts",
  needed: { max_downtime_ms: null, bandwidth_bytes_per_s: null, throttle_percent: null },
  post_copy_ms: null,
  made_ms: now,
  memory_bytes: 4 * GIB,
  populated_bytes: 4 * GIB,
  working_set_bytes: 0.3 * GIB,
  windows: [],
};

const options: Migration["options"] = {
  max_downtime_ms: 300,
  deadline_ms: null,
  bandwidth_mib_s: null,
  streams: null,
  plaintext: false,
  compression: "auto",
  max_throttle_percent: null,
  allow_postcopy: false,
};

export const migration: Migration = {
  id: "m42",
  vm: "web-00002",
  vm_uuid: UUID,
  from: "host1",
  to: "host2",
  disks: [],
  phase: "pre-copy",
  ended_in: null,
  reason: null,
  receipt: null,
  progress: {
    round: 3,
    bytes_sent: 3 * GIB,
    bytes_total: 4 * GIB,
    bytes_remaining: 0.6 * GIB,
    dirty_bytes_per_s: 220 * 2 ** 20,
    bandwidth_bytes_per_s: 1050 * 2 ** 20,
    eta_ms: 1800,
    throttle_percent: 0,
    streams: 4,
    by_stream: [],
    link_lost_ms: null,
    disks: null,
  },
  options,
  forecast,
  epoch: 5,
  requested_by: "user/ada",
  created_ms: now - 6000,
  changed_ms: now - 5000,
};

/** The migration's state after `step` polls. */
export function migrationAt(step: number): Migration {
  const left = 4 * GIB * 0.86 ** step;
  const wave = Math.sin(step / 3);
  return {
    ...migration,
    progress: migration.progress && {
      ...migration.progress,
      round: 1 + Math.floor(step / 8),
      bytes_remaining: left,
      bytes_sent: step * 0.4 * GIB,
      dirty_bytes_per_s: (220 + 60 * wave) * 2 ** 20,
      bandwidth_bytes_per_s: (1050 - 90 * wave) * 2 ** 20,
      throttle_percent: step > 12 ? 30 : 0,
    },
  };
}

export const finished: Migration = {
  ...migration,
  id: "m41",
  phase: "done",
  progress: null,
  receipt: {
    total_ms: 4410,
    bytes: 4.6 * GIB,
    rounds: 6,
    disks: null,
    blackout_us: {
      pause: 900,
      last_pages: 8200,
      state: 2100,
      commit: 7600,
      resume: 700,
      total: 19_500,
      flush: 400,
      commit_parts: { queue: 100, log: 5200, leader_sync: 2100, delivery: 2300 },
    },
    pages: 1_150_000,
    zero_pages: 220_000,
    streams: 4,
    plaintext: false,
    throttle_percent: 0,
    encoding: {
      content_bytes: 4.6 * GIB,
      sent_bytes: 4.1 * GIB,
      delta_pages: 0,
      lz4_pages: 400_000,
      zstd_pages: 0,
    },
    post_copy: null,
    post_copy_unavailable: null,
    round_trip_us: 240,
    tracker: "dirty-log",
  },
  created_ms: now - 900_000,
  changed_ms: now - 895_000,
};

export const placement: Placement = {
  vm: "web-00000",
  host: "host1",
  hosts: [
    {
      host: "host1",
      best: false,
      obstacle: { code: "same_host", message: "the VM already runs there" },
      capacity_hidden: false,
      unmet_preferences: 0,
      blocked_network: null,
      memory_free_permille: 0,
      vcpus_free: 0,
    },
    {
      host: "host2",
      best: true,
      obstacle: null,
      capacity_hidden: false,
      unmet_preferences: 0,
      blocked_network: null,
      memory_free_permille: 70,
      vcpus_free: 185,
    },
    {
      host: "host3",
      best: false,
      obstacle: { code: "no_host_fits", message: "cordoned by user/ada: new fans" },
      capacity_hidden: false,
      unmet_preferences: 0,
      blocked_network: null,
      memory_free_permille: 0,
      vcpus_free: 0,
    },
    {
      host: "host4",
      best: false,
      obstacle: { code: "host_down", message: "down, lease expired" },
      capacity_hidden: false,
      unmet_preferences: 0,
      blocked_network: null,
      memory_free_permille: 0,
      vcpus_free: 0,
    },
    {
      host: "host5",
      best: false,
      obstacle: null,
      capacity_hidden: false,
      unmet_preferences: 1,
      blocked_network: null,
      memory_free_permille: 610,
      vcpus_free: 240,
    },
  ],
  broken_rules: [],
};

export function dryRun(to: string): DryRun {
  const fails = to === "host5";
  return {
    vm: "web-00000",
    from: "host1",
    to,
    disks: [],
    feasible: !fails,
    works: !fails,
    findings: [{ check: "memory", passed: true, message: `${to}: 18 GiB free, 4 GiB needed`, code: null }],
    refusal: null,
    refusal_field: null,
    forecast: fails
      ? {
          ...forecast,
          converges: false,
          reason: { code: "no_convergence", message: "the guest writes faster than the network carries" },
          needed: { max_downtime_ms: 900, bandwidth_bytes_per_s: null, throttle_percent: 60 },
          blackout_us: 840_000,
        }
      : forecast,
    unknown: null,
    options,
    network_delay_s: null,
  };
}

export function pool(name: string, changes: Partial<Pool> = {}): Pool {
  return {
    name,
    kind: "folder",
    shared: true,
    hosts: ["host1", "host2", "host3", "host4"],
    unusable_hosts: [],
    size_bytes: 4000 * GIB,
    free_bytes: 1900 * GIB,
    volumes: 2,
    volumes_bytes: 40 * GIB,
    volume_bytes_max: null,
    clones_instantly: null,
    ...changes,
  };
}

export const pools: Pool[] = [
  pool("ceph1", { kind: "ceph", hosts: ["host1", "host2"], unusable_hosts: ["host3"] }),
  pool("default"),
  pool("fast", { size_bytes: 800 * GIB, free_bytes: 46 * GIB }),
  pool("local-host1", { shared: false, hosts: ["host1"] }),
];

export function volume(name: string, changes: Partial<Volume> = {}): Volume {
  return {
    name,
    stored_name: name,
    uuid: null,
    pool: "default",
    export: null,
    image: null,
    content: null,
    size_bytes: 20 * GIB,
    state: "ready",
    reason: null,
    moving: null,
    move_failure: null,
    unavailable_reason: null,
    requested_size_bytes: null,
    resize_failure: null,
    operation: null,
    progress: null,
    pending_reason: null,
    waits: null,
    pool_size_bytes: null,
    pool_free_bytes: null,
    read_only: false,
    backup_excluded: false,
    protected: false,
    trash_entry: null,
    used: true,
    kept_for: [],
    vms: [],
    created_ms: now - 86_400_000,
    ...changes,
  };
}

export const volumes: Volume[] = [
  volume("archive", { move_failure: { code: "pool_full", message: "pool fast is full" } }),
  volume("logs", { moving: { pool: "fast", content: 3 }, pending_reason: "no host has both pools" }),
  volume("scratch", {
    moving: { pool: "ceph1", content: 4 },
    progress: { bytes_done: 5 * GIB, bytes_total: 20 * GIB },
  }),
  volume("web-00000-root", { pool: "local-host1", vms: ["web-00000"] }),
];

export function image(name: string, changes: Partial<Image> = {}): Image {
  return {
    name,
    kind: "qcow2",
    bytes: 0.4 * GIB,
    disk_bytes: 3 * GIB,
    blake3: "5b0e",
    problem: null,
    remedy: null,
    hosts: ["host1", "host2"],
    ...changes,
  };
}

export const images: Image[] = [
  image("broken.iso", { kind: "iso", problem: "the file is truncated" }),
  image("debian.qcow2"),
  image("new.raw", { kind: "disk", blake3: "" }),
  image("setup.iso", { kind: "iso", disk_bytes: null }),
];

export const lan: Network = {
  name: "lan",
  kind: "bridge",
  mtu: 1500,
  nat: false,
  vni: null,
  port: null,
  trunk: null,
  vlan: null,
  subnet: "10.20.0.0/24",
  gateway: "10.20.0.1",
  gateway_host: null,
  preferred_gateway_host: null,
  isolate: false,
  reachable: [],
  floating_address: null,
  forwards: [],
  resolves_names: false,
  range: null,
  excluded: [],
  dns: ["10.20.0.1"],
  allow_dhcp_server: false,
  allow_spoofing: false,
  allow_vlan_tags: true,
  hosts: ["host1", "host2"],
  vms: ["web-00000"],
  problems: ["host3: bridge br0 is down"],
  created_ms: now,
};

const nat: Network = {
  ...lan,
  name: "nat0",
  kind: "vxlan",
  nat: true,
  gateway_host: "host1",
  forwards: [{ protocol: "tcp", port: 8443, vm: "web-00000", vm_port: 443, vm_address: "10.20.0.17" }],
};

export const snapshots: Snapshot[] = [
  {
    id: "s7",
    name: "before-upgrade",
    vm: "web-00000",
    vm_uuid: UUID,
    vm_deleted: false,
    phase: "ready",
    operation: null,
    reason: null,
    pool: "default",
    bytes_total: 24 * GIB,
    bytes_stored: 5.2 * GIB,
    paused_us: 128_000,
    disks_only: false,
    consistency: null,
    memory_mib: 4096,
    volumes: [],
    host: "host1",
    epoch: 4,
    requested_by: "user/ada",
    changed_ms: now,
    created_ms: now - 2 * 86_400_000,
    progress: null,
  },
  {
    id: "s9",
    name: "nightly",
    vm: "web-00000",
    vm_uuid: UUID,
    vm_deleted: false,
    phase: "creating",
    operation: null,
    reason: null,
    pool: "default",
    bytes_total: 24 * GIB,
    bytes_stored: 0,
    paused_us: 0,
    disks_only: false,
    consistency: null,
    memory_mib: 4096,
    volumes: [],
    host: "host1",
    epoch: 4,
    requested_by: "user/ada",
    changed_ms: now,
    created_ms: now - 8000,
    progress: { bytes_done: 9 * GIB, bytes_total: 24 * GIB },
  },
];

export function step(title: string, changes: Partial<OperationStep> = {}): OperationStep {
  return { title, state: "running", host: null, progress: null, waits_for: null, ...changes };
}

export function operation(id: string, changes: Partial<Operation> = {}): Operation {
  return {
    id,
    kind: "clone",
    title: "clone web as copy",
    subjects: ["vm/web", "vm/copy"],
    state: "running",
    steps: [step("take a temporary snapshot")],
    reason: null,
    parent: null,
    requested_by: "user/ada",
    created_ms: now - 8000,
    changed_ms: now - 8000,
    can_cancel: true,
    notes: [],
    side_effects: [],
    ...changes,
  };
}

const operations: Operation[] = [
  operation("o8", {
    title: "clone db as db2",
    subjects: ["vm/db", "vm/db2"],
    steps: [
      step("take a temporary snapshot", { state: "done", host: "host1" }),
      step("restore it as db2", { host: "host2", progress: { bytes_done: 9 * GIB, bytes_total: 24 * GIB } }),
      step("delete the snapshot", { state: "pending" }),
    ],
  }),
  operation("o7", {
    kind: "volume-move",
    title: "move archive to pool fast",
    subjects: ["volume/archive"],
    state: "failed",
    steps: [step("copy the volume", { state: "failed" })],
    reason: { code: "pool_full", message: "pool fast is full" },
    can_cancel: false,
  }),
];

export const events: Event[] = [
  ["host.down", "host/host4", "host4 is down: lease expired"],
  ["vm.unknown", "vm/legacy-db", "legacy-db: its host host4 is down"],
  ["vm.failover", "vm/web-00007", "web-00007 starts on host2: its host host4 was lost"],
  ["vm.running", "vm/web-00007", "web-00007 runs on host2"],
  ["migration.planned", "migration/m42", "web-00002 moves from host1 to host2"],
  ["host.draining", "host/host3", "host3 is being drained: new fans"],
  ["host.empty", "host/host3", "host3 is empty, safe to reboot"],
].map(([kind = "", subject = "", message = ""], index) => ({
  seq: 100 + index,
  time_ms: now - 140_000 + index * 9000,
  kind,
  subject,
  vm_uuid: null,
  message,
}));

export const audit: AuditRecord[] = [
  ["DrainHost", "host/host3", null],
  ["MigrateVm", "vm/web-00002", null],
  ["DeleteVolume", "volume/shared-tools", { code: "volume_in_use", message: "web-00000 has the volume" }],
].map(([action, subject, error], index) => ({
  seq: 50 - index,
  time_ms: now - index * 77_000,
  caller: "user/ada",
  from: "10.3.0.4",
  token: "k3j9",
  action: action as string,
  subject: subject as string,
  request_id: `r${index}`,
  error: error as AuditRecord["error"],
  changes: [],
  omitted_changes: 0,
  unchanged: false,
}));

export const users: User[] = [
  { name: "ada", roles: admin.roles, has_password: true, disabled: false, created_ms: now - 90 * 86_400_000 },
  {
    name: "web-team",
    roles: [
      { role: "viewer", vms: null },
      { role: "operator", vms: "team=web" },
    ],
    has_password: true,
    disabled: false,
    created_ms: now - 20 * 86_400_000,
  },
  {
    name: "old",
    roles: [{ role: "viewer", vms: null }],
    has_password: false,
    disabled: true,
    created_ms: now,
  },
];

export const tokens: Token[] = [
  {
    id: "t1",
    user: "ada",
    description: "backup script",
    roles: [{ role: "viewer", vms: null }],
    created_ms: now - 86_400_000,
    expires_ms: now + 89 * 86_400_000,
    session: false,
  },
  {
    id: "t2",
    user: "ada",
    description: null,
    roles: [],
    created_ms: now - 3_600_000,
    expires_ms: now + 11 * 3_600_000,
    session: true,
  },
];

const CONSOLE = [
  "[    0.000000] Linux version 6.1.0-28-amd64",
  "[    0.412230] virtio_blk virtio1: [vda] 41943040 512-byte logical blocks (21.5 GB/20.0 GiB)",
  "[\x1b[0;32m  OK  \x1b[0m] Reached target \x1b[0;1;39mmulti-user.target\x1b[0m - Multi-User System.",
  "\x1b[38;2;255;140;0mtrue colour\x1b[0m",
  "",
  "Debian GNU/Linux 12 web-00000 ttyS0",
  "",
  "web-00000 login: ",
].join("\r\n");

/** Mock responses by path: a body, or a function that returns a body. */
export type Answers = Record<string, unknown>;

export async function answer(route: Route, body: unknown, status = 200): Promise<void> {
  await route.fulfill({ status, json: body });
}

export function part<T>(all: T[], parameters: URLSearchParams, nameOf: (item: T) => string) {
  const limit = Number(parameters.get("limit") ?? 100);
  const after = parameters.get("page_token");
  const from = after === null ? 0 : all.findIndex((item) => nameOf(item) > after);
  const items = from < 0 ? [] : all.slice(from, from + limit);
  const last = items.at(-1);
  return { items, next_page: last && from + limit < all.length ? nameOf(last) : null };
}

export const trashEntries: TrashEntry[] = (
  [
    ["db", "vm"],
    ["db-root", "volume"],
    ["shop-data", "replaced-disk"],
  ] as const
).map(([name, kind], index) => ({
  id: `${name}@${7 + index}`,
  kind,
  name,
  pool: kind === "vm" ? null : "fast",
  size_bytes: kind === "vm" ? null : 2 ** 34,
  labels: [],
  deleted_by: "user/admin",
  deleted_ms: now - 3_600_000,
  expires_ms: now + 23 * 3_600_000,
}));

/** Mocks the whole REST API. `overrides` replaces responses by path; `recorded` lists the operations. */
export async function serve(
  tab: Tab,
  session: Session | null = admin,
  overrides: Answers = {},
  recorded: readonly Operation[] = operations,
): Promise<void> {
  let polls = 0;
  const list = (items: unknown[]) => ({ items, next_page: null });
  const fixed: Answers = {
    "/session": session,
    "/cluster": cluster,
    "/problems": problems,
    "/hosts": list(hosts),
    "/migrations": list([migration, finished]),
    "/migrations/m41": finished,
    "/migrations/m42": () => migrationAt((polls += 1)),
    "/snapshots": list(snapshots),
    "/images": list(images),
    "/pools": list(pools),
    "/ceph": ceph(),
    "/networks": list([lan]),
    "/networks/lan": lan,
    "/networks/nat0": nat,
    "/firewall-policies": list([firewallPolicy]),
    "/firewall-policies/front": firewallPolicy,
    "/cluster/policy": cluster.policy,
    "/cluster/balance-plan": list(
      ["web-00001", "web-00003", "web-00005"].map((name) => ({
        vm: name,
        from: "host2",
        to: "host1",
        reason: "host2 has 93 % of its memory in use",
      })),
    ),
    "/maintenance/runs": list([pausedRun, earlierRun]),
    "/maintenance/runs/7": pausedRun,
    "/maintenance/schedule": { schedule },
    "/users": list(users),
    "/tokens": list(tokens),
    "/quotas": list([
      {
        label: "team=web",
        vcpus: 32,
        memory_mib: 65_536,
        storage_mib: null,
        used_vcpus: 12,
        used_memory_mib: 24_576,
        used_storage_mib: 204_800,
      },
    ]),
    "/publications": list([
      {
        kind: "template",
        name: "debian",
        teams: ["team=web"],
        all_teams: false,
        problem: null,
        vcpus: 1,
        memory_mib: 512,
      },
    ]),
    "/choices": { networks: ["lan"], pools: ["default", "fast"], needs_pool: false },
    "/backup-stores": list([backupStore]),
    "/backup-policies": list([backupPolicy]),
    "/notify-targets": list([chatTarget]),
    "/silences": list([silence]),
    "/trash": list(trashEntries),
    "/revocations": list([]),
    "/audit": list(audit),
    ...overrides,
  };
  tab.on("request", checkQuery);
  await tab.routeWebSocket("**/console*", (socket) => {
    socket.send('{"offset": 7000}');
    socket.send(Buffer.from(CONSOLE));
    socket.onMessage((typed) => socket.send(typed));
  });
  await tab.route("**/api/v1/**", async (route) => {
    const url = new URL(route.request().url());
    const path = url.pathname.replace("/api/v1", "");
    const [, kind, name = "", more] = path.split("/");
    if (
      path === "/session" &&
      session === null &&
      route.request().method() === "GET" &&
      !overrides["/session"]
    ) {
      await answer(
        route,
        { error: { code: "unauthenticated", message: "log in first", request_id: "r1" } },
        401,
      );
    } else if (path in fixed) {
      const body = fixed[path];
      await answer(route, typeof body === "function" ? (body as () => unknown)() : body);
    } else if (kind === "dry-run") {
      await answer(route, { dry_run: { changes: [], omitted_changes: 0, unchanged: false, headroom: null } });
    } else if (path === "/events") {
      const isStream = route.request().headers().accept?.includes("event-stream");
      if (isStream) await route.fulfill({ contentType: "text/event-stream", body: ": hello\n\n" });
      else await answer(route, list(events));
    } else if (path === "/vms") {
      const [state, host, search] = ["state", "host", "search"].map((key) => url.searchParams.get(key));
      const found = vms.filter(
        (each) =>
          (!state || each.state === state) &&
          (!host || each.placement.host === host) &&
          (!search || each.name.includes(search)),
      );
      await answer(
        route,
        part(found, url.searchParams, (each) => each.name),
      );
    } else if (path === "/backup-status") {
      await answer(route, list(ofVm(backupStatuses, url.searchParams.get("vm"))));
    } else if (path === "/firewall-status") {
      const asked = url.searchParams.get("vm") ?? firewallStatus.vm;
      await answer(route, list(asked === firewallStatus.vm ? [firewallStatus] : []));
    } else if (path === "/backups") {
      await answer(route, {
        backups: ofVm([vmBackup], url.searchParams.get("vm")),
        problems: [],
        notes: [],
        incomplete: false,
      });
    } else if (path === "/operations") {
      const [subject, active] = ["subject", "active"].map((key) => url.searchParams.get(key));
      const found = recorded.filter(
        (each) => (!subject || each.subjects.includes(subject)) && (!active || isActive(each)),
      );
      await answer(route, list(found));
    } else if (kind === "operations") {
      await answer(
        route,
        recorded.find((each) => each.id === name),
      );
    } else if (kind === "load") {
      const names = url.searchParams.get("names")?.split(",") ?? ["host1", "host2", "host3"];
      await answer(route, list(names.map(currentLoad)));
    } else if (more === "load") {
      await answer(route, loadHistory);
    } else if (kind === "vms" && more === "placement") {
      await answer(route, { ...placement, vm: name });
    } else if (kind === "vms" && more === "forecast") {
      await answer(route, dryRun(url.searchParams.get("to") ?? ""));
    } else if (kind === "vms" && !more) {
      await answer(route, vms.find((each) => each.name === name) ?? vm(name));
    } else if (path === "/volumes") {
      await answer(
        route,
        list(volumes.filter((each) => each.name.includes(url.searchParams.get("search") ?? ""))),
      );
    } else if (kind === "volumes" && !more) {
      await answer(route, volumes.find((each) => each.name === name) ?? volume(name));
    } else if (kind === "hosts" && more === "drain-plan") {
      await answer(route, {
        host: name,
        moves: ["web-003", "db-001", "legacy-db"].map((each, index) => ({
          vm: each,
          to: index < 2 ? "host2" : null,
          disk_bytes: index === 1 ? 20 * GIB : 0,
          expected_ms: 4200,
          expected_blackout_us: 18_000,
          obstacle: index < 2 ? null : { code: "no_host_fits", message: "no other host reaches pool local" },
        })),
        expected_ms: 8400,
        times_assumed: false,
        ceph_obstacle: null,
        data: [],
        side_effects: [],
        no_spare: null,
      });
    } else if (kind === "hosts" && more === "checks") {
      await answer(route, {
        host: name,
        checks: [
          {
            check: "firewall",
            result: "failed",
            message: "it drops migrations to this host",
            remedy: "ufw allow 32768:60999/tcp",
          },
          { check: "kvm", result: "ok", message: "kvm_intel, with nested paging", remedy: null },
        ],
      });
    } else if (kind === "hosts" && !more) {
      await answer(route, hosts.find((each) => each.name === name) ?? host(name));
    } else {
      await answer(route, { error: { code: "route_not_found", message: path, request_id: "r0" } }, 404);
    }
  });
}
