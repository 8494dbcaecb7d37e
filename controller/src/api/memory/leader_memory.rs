//! What only the leader's memory holds: nothing of it decides who runs, and a new leader begins without it.

use super::forecasts::Forecasts;
use super::freezes::Freezes;
use super::host_problems::HostProblems;
use super::leases::Leases;
use super::loads::Loads;
use super::lost_leases::LostLeases;
use super::progress::ProgressTable;
use super::snapshot_progress::SnapshotTable;
use crate::api::auth::attempts::Attempts;
use crate::metrics::finished::MigrationCounters;

/// The leader's memory; services, reconcilers and metrics share it.
#[derive(Debug, Default)]
pub struct LeaderMemory {
    /// Time of each host's last heartbeat.
    pub leases: Leases,
    /// Problems of the hosts' data folders.
    pub host_problems: HostProblems,
    /// The leases from before a restore.
    pub lost_leases: LostLeases,
    /// VMs that are frozen because their lease has expired.
    pub freezes: Freezes,
    /// Progress of migrations.
    pub progress: ProgressTable,
    /// Progress of snapshots, restores and image imports.
    pub snapshots: SnapshotTable,
    /// Measured load of VMs and hosts.
    pub loads: Loads,
    /// Recent forecasts.
    pub forecasts: Forecasts,
    /// Attempts to log in.
    pub log_ins: Attempts,
    /// Migrations that ended while this controller was the leader.
    pub finished: MigrationCounters,
}
