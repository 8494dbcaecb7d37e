//! The maintenance runs and their schedule in the state. `crate::maintenance` has the rules.

use drover_proto::v1::{
    DrainPhase, MaintenanceRun, MaintenanceSchedule, MaintenanceState, StoredMaintenance, UpdateAction,
    UpdateOrder,
};

use crate::hosts::drain_phase;
use crate::limits::{HOSTS_MAX, MAINTENANCE_RUNS_MAX};
use crate::state::State;
use crate::state::collections::{CopyOnWrite, Map};

#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Maintenance {
    /// The last runs, by number. Only the newest one can be unfinished.
    pub(crate) runs: Map<u64, MaintenanceRun>,
    pub(crate) schedule: CopyOnWrite<Option<MaintenanceSchedule>>,
    /// The digest of the newest run's command. It is not part of the run, which viewers may read.
    pub(crate) command_digest: String,
}

impl Maintenance {
    /// The form in a snapshot; `None` if there is nothing to store.
    pub(crate) fn stored(&self) -> Option<StoredMaintenance> {
        (!self.runs.is_empty() || self.schedule.is_some()).then(|| StoredMaintenance {
            runs: self.runs.values().cloned().collect(),
            schedule: (*self.schedule).clone(),
            command_digest: self.command_digest.clone(),
        })
    }

    /// The inverse of [`Self::stored`]; `None` if the runs are unsorted or exceed their limits.
    pub(crate) fn of_stored(stored: StoredMaintenance) -> Option<Self> {
        let runs = stored.runs;
        let is_valid = runs.len() <= MAINTENANCE_RUNS_MAX
            && runs.is_sorted_by(|one, next| one.number < next.number && !one.is_unfinished())
            && runs.iter().all(|run| run.hosts.len() <= HOSTS_MAX);
        is_valid.then(|| Self {
            runs: runs.into_iter().map(|run| (run.number, run)).collect(),
            schedule: stored.schedule.into(),
            command_digest: stored.command_digest,
        })
    }
}

impl State {
    /// The last maintenance runs, oldest first.
    pub fn maintenance_runs(&self) -> impl DoubleEndedIterator<Item = &MaintenanceRun> {
        self.maintenance.runs.values()
    }

    /// The maintenance run that is running or paused.
    pub fn unfinished_maintenance(&self) -> Option<&MaintenanceRun> {
        self.maintenance.runs.last().filter(|run| run.is_unfinished())
    }

    /// The schedule of maintenance runs, without its next time.
    pub fn maintenance_schedule(&self) -> Option<&MaintenanceSchedule> {
        self.maintenance.schedule.as_ref()
    }

    /// The order for the host's agent. An order to reboot holds only while the host is drained, and nothing holds the run up.
    pub(crate) fn update_order(&self, host: &str) -> Option<&UpdateOrder> {
        let run = self.unfinished_maintenance().filter(|run| !run.exec)?;
        let entry = run.host(host)?;
        let order = entry.order.as_ref()?;
        let may_reboot = run.state() == MaintenanceState::Running
            && entry.waits_for.is_none()
            && self.host(host).map(drain_phase) == Some(DrainPhase::Empty);
        (order.action() != UpdateAction::Reboot || may_reboot).then_some(order)
    }
}
