// A Ceph with a healthy disk, a dead one, and one that is being removed.

import type { Ceph, CephCluster, CephDaemon, CephProblem } from "../../src/api/types";

const GIB = 2 ** 30;

const monitor: CephDaemon = {
  name: "mon.host1",
  id: "host1",
  host: "host1",
  address: "10.0.0.11",
  phase: "ready",
  up: true,
  osd: null,
  in: null,
  noout: null,
  device: null,
  serial: null,
  size_bytes: null,
  used_bytes: null,
  placement_groups: null,
  version: null,
  problem: null,
};

export function disk(osd: number, changes: Partial<CephDaemon> = {}): CephDaemon {
  return {
    ...monitor,
    name: `osd.${osd}`,
    id: `0f3a5c1e-7b2d-4e6f-8a90-00000000000${osd}`,
    host: `host${osd}`,
    osd,
    in: true,
    noout: false,
    device: "/dev/nvme1n1",
    serial: `S${osd}`,
    size_bytes: 300 * GIB,
    used_bytes: 20 * GIB,
    placement_groups: 32,
    version: "16.2.15",
    ...changes,
  };
}

const problem: CephProblem = {
  code: "disk_down",
  severity: "warning",
  message: "osd.2 on host2 is down",
  remedy: "replace the disk",
};

export function ceph(changes: Partial<CephCluster> = {}): Ceph {
  const cluster: CephCluster = {
    fsid: "5d1c7e02-93ab-4c58-b6f1-2e8a40d97c35",
    managed: true,
    pools: ["default"],
    network: null,
    health: "warning",
    problems: [problem],
    observed_ms: Date.now(),
    size_bytes: 900 * GIB,
    used_bytes: 60 * GIB,
    monitors: [monitor],
    disks: [disk(1), disk(2, { up: false, problem }), disk(3, { phase: "leaving", in: false })],
    ...changes,
  };
  return { clusters: [cluster], permit: { host: "host3", since_ms: Date.now() - 60_000 } };
}
