//! The health, space and daemons of Ceph.

use drover_proto::v1;
use serde::Serialize;
use utoipa::ToSchema;

use crate::enums::view_enum;
use crate::wire::some;

/// The status of each Ceph that the cluster uses.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct CephView {
    /// Ceph clusters, the managed one first; empty if the cluster uses no Ceph.
    pub clusters: Vec<CephClusterView>,
    /// Maintenance permit; null if no host holds it.
    pub permit: Option<CephPermitView>,
}

impl From<v1::CephStatus> for CephView {
    fn from(status: v1::CephStatus) -> Self {
        Self {
            clusters: status.clusters.into_iter().map(CephClusterView::from).collect(),
            permit: status.permit.map(|permit| CephPermitView {
                host: permit.host,
                since_ms: permit.since_ms,
            }),
        }
    }
}

/// The permission for one host to stop its Ceph daemons. Drains of other storage hosts wait for it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct CephPermitView {
    /// Name of the host that holds the permit.
    pub host: String,
    /// Time at which the host took the permit, in Unix milliseconds.
    pub since_ms: u64,
}

view_enum! {
    /// Health of a Ceph cluster, or severity of a problem.
    CephHealth from CephHealth {
        /// There is no problem.
        Ok = "ok",
        /// Ceph needs attention.
        Warning = "warning",
        /// Data is unavailable or at risk.
        Error = "error",
        /// Ceph does not answer.
        Unspecified = "unknown",
    }
}

/// A Ceph cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct CephClusterView {
    /// ID of the Ceph cluster; null if it has never answered.
    pub fsid: Option<String>,
    /// Whether `ctl ceph join` has set it up. Drover removes disks only from that Ceph.
    pub managed: bool,
    /// Names of Drover's pools on this Ceph.
    pub pools: Vec<String>,
    /// Network of the managed daemons, in CIDR notation; null if none was chosen.
    pub network: Option<String>,
    /// Highest severity of the problems.
    pub health: CephHealth,
    /// Problems, the most severe first.
    pub problems: Vec<CephProblemView>,
    /// Time of Ceph's last answer to the current leader, in Unix milliseconds; null if there was none.
    pub observed_ms: Option<u64>,
    /// Size of all disks together, in bytes; null if unknown.
    pub size_bytes: Option<u64>,
    /// Space that all copies of the data use, in bytes; null if unknown.
    pub used_bytes: Option<u64>,
    /// Monitors, sorted by host. Unless Ceph is managed, only those on the cluster's hosts.
    pub monitors: Vec<CephDaemonView>,
    /// OSDs, sorted by host and number. Unless Ceph is managed, only those on the cluster's hosts.
    pub disks: Vec<CephDaemonView>,
}

impl CephClusterView {
    /// The monitors, then the OSDs.
    pub fn daemons(&self) -> impl Iterator<Item = &CephDaemonView> {
        self.monitors.iter().chain(&self.disks)
    }
}

impl From<v1::CephClusterStatus> for CephClusterView {
    fn from(cluster: v1::CephClusterStatus) -> Self {
        let health = cluster.health().into();
        let is_osd =
            |status: &v1::CephDaemonStatus| status.daemon.as_ref().is_some_and(v1::CephDaemon::is_osd);
        let (disks, monitors) = cluster.daemons.into_iter().partition(is_osd);
        Self {
            fsid: some(cluster.fsid),
            managed: cluster.managed,
            pools: cluster.pools,
            network: some(cluster.network),
            health,
            problems: cluster.problems.into_iter().map(CephProblemView::from).collect(),
            observed_ms: some(cluster.observed_ms),
            size_bytes: cluster.usage.map(|usage| usage.size_bytes),
            used_bytes: cluster.usage.map(|usage| usage.used_bytes),
            monitors: sorted_views(monitors),
            disks: sorted_views(disks),
        }
    }
}

fn sorted_views(daemons: Vec<v1::CephDaemonStatus>) -> Vec<CephDaemonView> {
    let mut views: Vec<_> = daemons.into_iter().map(CephDaemonView::from).collect();
    views.sort_by(|a, b| (&a.host, a.osd).cmp(&(&b.host, b.osd)));
    views
}

/// A problem of Ceph or of one of its daemons.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct CephProblemView {
    /// Stable name of the condition, such as `disk_down`. Ceph's own health checks are in upper case.
    pub code: String,
    /// Severity of the problem.
    pub severity: CephHealth,
    /// Human-readable cause. Its wording may change.
    pub message: String,
    /// Instructions to fix the problem; null if none are known.
    pub remedy: Option<String>,
}

impl From<v1::CephProblem> for CephProblemView {
    fn from(problem: v1::CephProblem) -> Self {
        Self {
            severity: problem.severity().into(),
            code: problem.code,
            message: problem.message,
            remedy: some(problem.remedy),
        }
    }
}

view_enum! {
    /// Phase of a Ceph daemon.
    CephPhase from CephPhase {
        /// `ctl ceph join` has not finished setting the daemon up.
        Joining = "joining",
        /// The daemon is set up.
        Ready = "ready",
        /// The removal waits until Ceph no longer needs the daemon.
        Leaving = "leaving",
        /// The removal can no longer be cancelled.
        Purging = "purging",
        /// The removal was cancelled, and Ceph takes the disk back.
        Returning = "returning",
        /// A value that this version does not know.
        Unspecified = "unspecified",
    }
}

/// A monitor, or an OSD with its disk. The fields about disks are null for a monitor.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct CephDaemonView {
    /// Name such as `mon.node1` or `osd.3`, or the UUID of an OSD without a number.
    pub name: String,
    /// Name of the monitor, or UUID of the OSD.
    pub id: String,
    /// Name of the host, which may have been removed; null if no host has the daemon's address.
    pub host: Option<String>,
    /// IP address of the daemon; null if unknown.
    pub address: Option<String>,
    /// Progress of the daemon's set-up or removal.
    pub phase: CephPhase,
    /// Whether the OSD is up, or the monitor is in the quorum; null if unknown.
    pub up: Option<bool>,
    /// Number of the OSD, which Ceph reuses after a removal; null if none is assigned.
    pub osd: Option<u32>,
    /// Whether Ceph places data on the disk; null if unknown.
    pub r#in: Option<bool>,
    /// Whether the OSD has the flag `noout`, so that Ceph does not rebuild its data while it is down; null if unknown.
    pub noout: Option<bool>,
    /// Path of the disk or file. Paths can change with a reboot; null if unknown.
    pub device: Option<String>,
    /// Serial number of the disk; null if unknown.
    pub serial: Option<String>,
    /// Size of the disk, in bytes; null if unknown.
    pub size_bytes: Option<u64>,
    /// Used space of the disk, in bytes; null if unknown.
    pub used_bytes: Option<u64>,
    /// Number of placement groups on the disk; null if unknown.
    pub placement_groups: Option<u32>,
    /// Version of the OSD, such as `16.2.15`; null if unknown.
    pub version: Option<String>,
    /// Problem of the daemon, or the reason why its removal waits; null if there is none.
    pub problem: Option<CephProblemView>,
}

impl From<v1::CephDaemonStatus> for CephDaemonView {
    fn from(status: v1::CephDaemonStatus) -> Self {
        let daemon = status.daemon.unwrap_or_default();
        let is_observed = status.osd.is_some();
        let osd = status.osd.unwrap_or_default();
        // Ceph reports no space for an OSD that is out, but still counts the placement groups that have to leave it.
        let is_measured = osd.size_bytes > 0;
        Self {
            name: daemon.name(),
            phase: daemon.phase().into(),
            id: daemon.id,
            host: some(daemon.host),
            address: some(osd.address).or(some(daemon.address)),
            up: status.up,
            osd: daemon.osd,
            r#in: is_observed.then_some(osd.is_in),
            noout: is_observed.then_some(osd.noout),
            device: some(daemon.device).or(some(osd.device)),
            serial: some(daemon.serial).or(some(osd.serial)),
            size_bytes: some(osd.size_bytes).or(some(daemon.size_bytes)),
            used_bytes: is_measured.then_some(osd.used_bytes),
            placement_groups: (is_measured || osd.placement_groups > 0).then_some(osd.placement_groups),
            version: some(osd.version),
            problem: status.problem.map(CephProblemView::from),
        }
    }
}

impl From<v1::CephDaemon> for CephDaemonView {
    fn from(daemon: v1::CephDaemon) -> Self {
        Self::from(v1::CephDaemonStatus {
            daemon: Some(daemon),
            ..Default::default()
        })
    }
}

/// A summary of the Ceph daemons on a host.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct HostCephView {
    /// Number of OSDs on the host.
    pub osds: u32,
    /// Number of monitors on the host.
    pub monitors: u32,
    /// Memory that is reserved for the daemons and not offered to guests, in MiB.
    pub memory_mib: u64,
    /// Whether the host holds the maintenance permit.
    pub has_permit: bool,
}

impl From<v1::HostCeph> for HostCephView {
    fn from(ceph: v1::HostCeph) -> Self {
        Self {
            osds: ceph.osds,
            monitors: ceph.monitors,
            memory_mib: ceph.memory_mib,
            has_permit: ceph.has_permit,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn view(osd: Option<v1::CephOsd>) -> CephDaemonView {
        let daemon = v1::CephDaemon {
            kind: v1::CephDaemonKind::Osd.into(),
            osd: Some(0),
            size_bytes: 100,
            ..Default::default()
        };
        CephDaemonView::from(v1::CephDaemonStatus {
            daemon: Some(daemon),
            osd,
            ..Default::default()
        })
    }

    #[test]
    fn a_disk_that_was_not_observed_is_neither_out_nor_empty() {
        let disk = view(None);
        assert_eq!((disk.osd, disk.size_bytes), (Some(0), Some(100)));
        assert_eq!((disk.up, disk.r#in, disk.used_bytes), (None, None, None));
    }

    #[test]
    fn zero_is_a_value_only_if_the_disk_was_measured() {
        let usage = |size_bytes, placement_groups| {
            let disk = view(Some(v1::CephOsd {
                size_bytes,
                placement_groups,
                ..Default::default()
            }));
            (disk.used_bytes, disk.placement_groups)
        };
        assert_eq!(usage(99, 0), (Some(0), Some(0)));
        assert_eq!(usage(0, 0), (None, None));
        assert_eq!(usage(0, 7), (None, Some(7)));
    }
}
