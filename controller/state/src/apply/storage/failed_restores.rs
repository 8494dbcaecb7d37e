//! Ensures that a restore of a snapshot does not continue after it has failed or was cancelled.
//!
//! A pending restore replaces the VM's disks at the next start, whoever causes that start. Its operation normally withdraws
//! it. This module covers the restores without an operation, and the time until a cancelled restore's VMM has ended.

use drover_proto::v1::{Vm, VmState};
use drover_proto::{ApiError, Code};

use crate::apply::Tx;
use crate::levels::{FINAL_FAILURES, OPERATIONS};
use crate::state::{State, occupies, spec_of};

/// Whether the VM's next run starts from a snapshot.
fn starts_from_snapshot(vm: &Vm) -> bool {
    vm.restore.as_ref().is_some_and(|restore| !restore.disks_only)
}

/// Refuses a start that would revive a cancelled restore. The restore is withdrawn only when its run has ended.
pub(crate) fn check_no_cancelled_restore(state: &State, vm: &Vm) -> Result<(), ApiError> {
    let is_cancelled = starts_from_snapshot(vm) && !vm.desired_running && occupies(vm);
    if !is_cancelled || state.feature_level < FINAL_FAILURES {
        return Ok(());
    }
    let name = &spec_of(vm).name;
    let message = format!("the restore of {name} is being cancelled; start the VM when it has stopped");
    Err(ApiError::new(Code::RestoreActive, message).field("name"))
}

impl Tx<'_> {
    /// Gives up the restores whose run has failed in this command. Returns whether there was any.
    pub(crate) fn give_up_failed_runs_of_restores(&mut self) -> bool {
        let state = &*self.state;
        if state.feature_level < FINAL_FAILURES {
            return false;
        }
        let has_failed = |vm: &Vm| starts_from_snapshot(vm) && vm.state() == VmState::Failed;
        let changed = state.vms.changed_keys();
        let failed: Vec<String> = changed
            .filter(|name| state.vm(name).is_some_and(has_failed))
            .cloned()
            .collect();
        for name in &failed {
            self.give_up_restore(name);
        }
        (failed.iter()).any(|name| !self.state.vm(name).is_some_and(has_failed))
    }

    /// Stops the VMs whose restores have outlived their operations, when the feature level rises from `before`. That
    /// withdraws a restore in place. A new VM stays, and continues only if a user starts it.
    pub(crate) fn stop_failed_restores(&mut self, before: u32) {
        let state = &*self.state;
        if before >= FINAL_FAILURES || state.feature_level < FINAL_FAILURES {
            return;
        }
        let has_failed = |vm: &&Vm| {
            let has_no_operation = || before >= OPERATIONS && state.operation_of_vm(vm).is_empty();
            starts_from_snapshot(vm) && (vm.state() == VmState::Failed || has_no_operation())
        };
        let failed: Vec<String> = (state.vms().filter(has_failed))
            .map(|vm| spec_of(vm).name.clone())
            .collect();
        for name in failed {
            // A stop is refused only for an unknown VM.
            let _ = self.stop(&name);
        }
    }
}
