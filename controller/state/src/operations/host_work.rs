//! The operations that need a host to stay on. Drains and cluster shutdowns wait for them, and they prevent a host's removal.
//!
//! No deadlock is possible, because an operation whose VM only waits for placement is not counted.

use drover_proto::v1::{OperationState, ShutdownPhase, StoredOperation};
use drover_proto::{ApiError, Code};

use super::records::drain_id;
use super::table::{OperationBy, id_of, is_background};
use crate::fields::listed;
use crate::hosts::is_own_drain;
use crate::levels::{ALL_CONFLICTS, BACKUP_HEALTH};
use crate::state::State;
use crate::state::backups::{is_read, staged};
use crate::storage::host_data::{Item, belongs_to};

impl State {
    fn running_operations(&self, fits: impl Fn(&StoredOperation) -> bool) -> Vec<String> {
        if self.feature_level < ALL_CONFLICTS {
            return Vec::new();
        }
        let active = self.operations.find(OperationBy::Active, "");
        let running =
            active.filter(|found| found.state() == OperationState::Running && !is_background(found));
        running.filter(|found| fits(found)).map(id_of).collect()
    }

    /// The host that copies data for the operation now.
    fn copying_host(&self, operation: &StoredOperation) -> Option<String> {
        let work = self.current_work(operation);
        (work.progress.is_some() && self.host_is_reachable(&work.host)).then_some(work.host)
    }

    /// The source and target pools of the operation's data moves, or the pools into which it restores a backup.
    fn pools_of(&self, operation: &StoredOperation) -> Vec<&str> {
        if let Some(task) = self.backups.tasks.get(&operation.number) {
            let volumes = staged(task).into_iter().map(|(_, volume)| volume);
            return volumes
                .chain(&task.replaced)
                .map(|volume| volume.pool.as_str())
                .collect();
        }
        let is_copying = self.copying_host(operation).is_some();
        let items = operation
            .subjects
            .iter()
            .filter_map(|subject| Item::find(self, subject));
        let moving = items.filter(|item| is_copying && item.moving().is_some());
        moving.flat_map(|item| [item.pool(), item.final_pool()]).collect()
    }

    /// The IDs of the operations for which any host copies data now. A cluster shutdown does not wait for users' backups
    /// and their maintenance, so these count only after it has stopped the guests.
    pub(crate) fn copying_operations(&self) -> Vec<String> {
        let mut ids = self.running_operations(|operation| self.copying_host(operation).is_some());
        let has_stopped = self
            .shutdown()
            .is_some_and(|shutdown| shutdown.phase() == ShutdownPhase::Stopped);
        if has_stopped && self.feature_level >= BACKUP_HEALTH {
            let running = self.backups.tasks.values().filter(|task| !task.host.is_empty());
            let of_users = running.filter(|task| !task.scheduled && !is_read(task));
            ids.extend(of_users.map(|task| format!("o{}", task.number)));
        }
        ids
    }

    /// Refuses a host that copies data for an operation, or whose own pools an operation uses. The moves of the host's
    /// drain do not count, because the drain tracks them itself.
    pub(crate) fn check_host_idle(&self, host: &str) -> Result<(), ApiError> {
        let ids = self.running_operations(|operation| {
            let uses_pool = || {
                self.pools_of(operation)
                    .iter()
                    .any(|pool| belongs_to(self, pool, host))
            };
            operation.parent != drain_id(host)
                && (self.copying_host(operation).as_deref() == Some(host) || uses_pool())
        });
        refuse_if_needed(host, &ids)
    }

    /// Like [`Self::check_host_idle`], but a host that drains itself is shutting down and cannot wait.
    pub(crate) fn check_drain_may_end(&self, host: &str) -> Result<(), ApiError> {
        match self.host(host).and_then(|host| host.drain.as_ref()) {
            Some(drain) if !is_own_drain(host, drain) => self.check_host_idle(host),
            _ => Ok(()),
        }
    }

    /// Refuses a pool that an operation uses.
    pub(super) fn check_pool_idle(&self, pool: &str) -> Result<(), ApiError> {
        let ids = self.running_operations(|operation| self.pools_of(operation).contains(&pool));
        refuse_if_needed(&format!("pool {pool}"), &ids).map_err(|fault| ApiError {
            code: Code::PoolInUse,
            ..fault
        })
    }
}

fn refuse_if_needed(object: &str, ids: &[String]) -> Result<(), ApiError> {
    let Some(first) = ids.first() else { return Ok(()) };
    let message = format!(
        "operations still need {object}: {}; wait until they have ended, or run `ctl operation cancel {first}`",
        listed(ids)
    );
    Err(ApiError::new(Code::OperationConflict, message).field("name"))
}
