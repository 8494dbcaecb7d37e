//! The leader's unreplicated data. It never decides which VM may run, and a new leader starts without it.

use drover_proto::v1::SnapshotProgress;
use drover_state::{ProgressSource, State};

use super::finished_migrations::MigrationCounters;
use super::forecasts::Forecasts;
use super::freezes::Freezes;
use super::host_links::HostLinks;
use super::host_problems::HostProblems;
use super::leases::Leases;
use super::loads::Loads;
use super::log_in_attempts::Attempts;
use super::lost_leases::LostLeases;
use super::progress::ProgressTable;
use super::renewals::Renewals;
use super::reported_folders::ReportedFolders;
use super::snapshot_progress::SnapshotTable;
use super::witnesses::Witnesses;
use crate::ceph::CephMemory;
use crate::problems::ProblemBoard;

/// The leader's memory; services, reconcilers and metrics share it.
#[derive(Debug, Default)]
pub struct LeaderMemory {
    /// Time of each host's last heartbeat.
    pub leases: Leases,
    /// Keepers' reports, and probes of witnesses.
    pub witnesses: Witnesses,
    /// Problems of the hosts' data folders.
    pub host_problems: HostProblems,
    /// The hosts' reports about their links.
    pub host_links: HostLinks,
    /// The leases from before a restore.
    pub lost_leases: LostLeases,
    /// The volumes' folders that hosts have reported since a restore.
    pub reported_folders: ReportedFolders,
    /// VMs that are frozen because their lease has expired.
    pub freezes: Freezes,
    /// Progress of migrations.
    pub progress: ProgressTable,
    /// Progress of snapshots, restores and image imports.
    pub snapshots: SnapshotTable,
    /// Time at which each operation was last renewed by its client.
    pub renewals: Renewals,
    /// Time at which the client of the maintenance run last called, by its ID.
    pub maintenance_clients: Renewals,
    /// Measured load of VMs and hosts.
    pub loads: Loads,
    /// Recent forecasts.
    pub forecasts: Forecasts,
    /// The current problems.
    pub problems: ProblemBoard,
    /// Attempts to log in.
    pub log_ins: Attempts,
    /// Migrations that ended while this controller was the leader.
    pub finished: MigrationCounters,
    /// Observations of Ceph, and how long each answer has lasted.
    pub(crate) ceph: CephMemory,
}

impl LeaderMemory {
    /// The progress of a step of any operation.
    pub(crate) fn progress_of(&self, state: &State, source: &ProgressSource) -> Option<SnapshotProgress> {
        match source {
            ProgressSource::Snapshot(id) | ProgressSource::BackupJob(id) => {
                self.snapshots.get(&(id.clone(), 0))
            }
            ProgressSource::Content(number) => self.snapshots.get(&(String::new(), *number)),
            ProgressSource::Migration(id) => {
                let progress = self.progress.merge(state.migration(id)?.clone()).progress?;
                let disks = progress.disks.unwrap_or_default();
                let memory = progress.bytes_total.saturating_sub(progress.bytes_remaining);
                Some(SnapshotProgress {
                    // Memory that the guest has written again counts as remaining.
                    bytes_done: memory.saturating_add(disks.bytes_done),
                    bytes_total: progress.bytes_total.saturating_add(disks.bytes_total),
                })
            }
        }
    }
}
