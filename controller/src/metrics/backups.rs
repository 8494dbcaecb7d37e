//! The state of backups, from the leader. A cluster without a store has none of these series.

use std::fmt;

use drover_proto::backups::problem;
use drover_proto::v1::{BackupStatus, BackupStore, BackupUsage};
use drover_state::State;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::DescriptorEncoder;

use super::gauges::{Figure, gauges};
use crate::consensus::Consensus;
use crate::problems::backups::cluster_backup_times;

/// A backup store and the backup status of each VM in that store, including deleted VMs.
struct Summary {
    store: BackupStore,
    statuses: Vec<BackupStatus>,
    untracked_blocks: u64,
    usage: Option<BackupUsage>,
    now_ms: u64,
}

impl Summary {
    /// Counts only existing VMs.
    fn count(&self, counts: fn(&BackupStatus) -> bool) -> Option<f64> {
        let existing = self.statuses.iter().filter(|status| !status.vm_deleted);
        Some(existing.filter(|status| counts(status)).count() as f64)
    }

    /// The time between two backups of the cluster's state, in seconds.
    fn cluster_interval(&self) -> Option<f64> {
        cluster_backup_times(&self.store).map(|(_, interval_ms)| interval_ms as f64 / 1e3)
    }
}

fn has(status: &BackupStatus, kind: &str) -> bool {
    status.problems.iter().any(|problem| problem.kind == kind)
}

fn age_seconds(now_ms: u64, time_ms: u64) -> f64 {
    now_ms.saturating_sub(time_ms) as f64 / 1e3
}

const FIGURES: [Figure<Summary>; 14] = [
    ("backup_vms", "VMs that have a good backup in a store", |of| {
        of.count(|status| status.last_good.is_some())
    }),
    (
        "backup_overdue_vms",
        "VMs for which two scheduled runs have passed without a good backup",
        |of| of.count(|status| status.overdue),
    ),
    ("backup_failed_vms", "VMs whose last backup has failed", |of| {
        of.count(|status| status.failure.is_some())
    }),
    (
        "backup_maintenance_failed_vms",
        "VMs whose backups are damaged, or could not be pruned or verified",
        |of| of.count(|status| status.maintenance_failure.is_some()),
    ),
    (
        "backup_damaged_vms",
        "VMs, including deleted ones, that have damaged or missing backups",
        |of| {
            let is_hit =
                |status: &&BackupStatus| has(status, problem::DAMAGED) || has(status, problem::MISSING);
            Some(of.statuses.iter().filter(is_hit).count() as f64)
        },
    ),
    (
        "backup_unscheduled_vms",
        "VMs that the store has backups or a policy for, but that no active policy selects",
        |of| of.count(|status| has(status, problem::UNSCHEDULED)),
    ),
    (
        "backup_degraded_vms",
        "VMs whose last backup is weaker than was asked for",
        |of| of.count(|status| has(status, problem::DEGRADED)),
    ),
    (
        "backup_store_failed",
        "Whether the leader cannot open a store",
        |of| Some(f64::from(of.store.failure.is_some())),
    ),
    (
        "backup_stored_bytes",
        "Size of the backups of the VMs that the cluster knows",
        |of| Some(of.usage?.stored_bytes as f64),
    ),
    (
        "backup_unused_bytes",
        "Stored data that no backup needed after the last pruning",
        |of| Some(of.usage?.unused_bytes as f64),
    ),
    (
        "backup_oldest_age_seconds",
        "Age of the oldest last good backup among the VMs that a policy selects",
        |of| {
            let selected = of.statuses.iter().filter(|status| !status.policies.is_empty());
            let times = selected.filter_map(|status| Some(status.last_good.as_ref()?.time_ms));
            Some(age_seconds(of.now_ms, times.min()?))
        },
    ),
    (
        "backup_untracked_blocks",
        "Changed blocks without a mark that the last audit of each VM has found",
        |of| Some(of.untracked_blocks as f64),
    ),
    (
        "backup_cluster_age_seconds",
        "Age of the last backup of the cluster's state, or else of the store",
        |of| cluster_backup_times(&of.store).map(|(time_ms, _)| age_seconds(of.now_ms, time_ms)),
    ),
    (
        "backup_cluster_interval_seconds",
        "Configured time between two backups of the cluster's state",
        Summary::cluster_interval,
    ),
];

/// Collects backup gauges per store, or per VM if `of_vms` is set.
pub(super) struct BackupGauges {
    pub(super) consensus: Consensus,
    pub(super) of_vms: bool,
}

impl fmt::Debug for BackupGauges {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("BackupGauges")
    }
}

impl Collector for BackupGauges {
    fn encode(&self, mut encoder: DescriptorEncoder) -> fmt::Result {
        let state = self.consensus.read(State::clone);
        if self.consensus.leadership().borrow().is_none() || state.backup_stores().next().is_none() {
            return Ok(());
        }
        let now_ms = self.consensus.now_ms(&state);
        let statuses = state.backup_statuses(|_, _| true);
        if self.of_vms {
            let existing = statuses.iter().filter(|status| !status.vm_deleted);
            let ages = existing.filter_map(|status| {
                let labels = [("vm", status.vm.as_str()), ("store", status.store.as_str())];
                Some((labels, age_seconds(now_ms, status.last_good.as_ref()?.time_ms)))
            });
            return gauges(
                &mut encoder,
                "vm_backup_age_seconds",
                "Age of a VM's last good backup",
                ages,
            );
        }
        let summary = |store: &BackupStore| Summary {
            statuses: (statuses
                .iter()
                .filter(|status| status.store == store.name)
                .cloned())
            .collect(),
            untracked_blocks: state.untracked_blocks(&store.name),
            usage: state.backup_usage(&store.name),
            store: store.clone(),
            now_ms,
        };
        let summaries: Vec<Summary> = state.backup_stores().map(summary).collect();
        for (name, help, read) in FIGURES {
            let values = summaries
                .iter()
                .filter_map(|of| Some(([("store", of.store.name.as_str())], read(of)?)));
            gauges(&mut encoder, name, help, values)?;
        }
        Ok(())
    }
}
