//! The jobs of snapshots without memory. `crate::storage::disk_snapshots` chooses their hosts.
//!
//! ```text
//!   RestoreVm ──> a host is assigned ──> it reports the new contents ──> the volumes switch to them
//!                        └── failure ──> the operation records it ──> withdrawn, or the new VM is deleted
//! ```

use drover_proto::v1::{
    CommandResponse, DeleteVm, Reason, ReportSnapshotRequest, Restore, Snapshot, SnapshotPhase,
    SnapshotUpdate, Vm,
};
use drover_proto::{ApiError, Code, text};

use super::snapshots::number_of;
use crate::apply::{Applied, Tx, applied, bounded, reason};
use crate::event_kind;
use crate::reasons::with_code;
use crate::state::index::{By, READS_VOLUMES_TASK, VmBy};
use crate::state::{State, spec_of};
use crate::storage::disk_snapshots::{check_volumes_unchanged, disk_restore_of, restore_host};

impl Tx<'_> {
    /// Fails the snapshots and restores that cannot succeed any more, and gives the other restores a host. Returns whether
    /// anything has changed.
    pub(crate) fn update_disk_jobs(&mut self) -> bool {
        let state = &*self.state;
        let outdated: Vec<(u64, ApiError)> = (state.snapshots.find(By::Task, READS_VOLUMES_TASK))
            .filter_map(|snapshot| Some((number_of(snapshot), check_valid(state, snapshot).err()?)))
            .collect();
        let mut has_changed = !outdated.is_empty();
        for (number, fault) in outdated {
            self.abort_snapshot_move(number, fault.to_reason());
            self.fail_snapshot(number, fault.into());
        }
        let state = &*self.state;
        let updated: Vec<(String, Restore)> = (state.vms.find(VmBy::DiskRestore, ""))
            .filter_map(|vm| Some((spec_of(vm).name.clone(), updated_restore(state, vm)?)))
            .collect();
        has_changed |= !updated.is_empty();
        for (name, restore) in updated {
            self.vm_mut(&name).restore = Some(restore);
        }
        has_changed
    }

    /// Rolls back failed disk restores, after their operations have recorded the error. Returns whether any was rolled back.
    pub(crate) fn withdraw_failed_restores(&mut self) -> bool {
        let failure_of = |vm: &Vm| {
            let restore = disk_restore_of(vm)?;
            Some((spec_of(vm).name.clone(), restore.clone, restore.failure.clone()?))
        };
        let restoring = self.state.vms.find(VmBy::DiskRestore, "");
        let failed: Vec<(String, bool, Reason)> = restoring.filter_map(failure_of).collect();
        let has_any = !failed.is_empty();
        for (name, is_clone, why) in failed {
            let message = text![
                format!("the disks of {name} were not restored: "),
                with_code(&why)
            ];
            self.vm_event(event_kind!("vm.restore_failed"), &name, message);
            // A start that waits for the restore must not boot the old content. Neither command is refused for a known VM.
            let _ = match is_clone {
                true => self.delete_vm(&DeleteVm {
                    name: name.clone(),
                    purge: true,
                }),
                false => self.stop(&name),
            };
            if self.state.vm(&name).is_some() {
                self.withdraw_restore(&name);
            }
        }
        has_any
    }

    /// Applies a host's report that a disk restore job has ended.
    pub(super) fn report_disk_restore(&mut self, report: &ReportSnapshotRequest) -> Applied {
        let is_meant = |restore: &Restore| restore.number == report.restore && restore.host == report.host;
        let mut restoring = self.state.vms.find(VmBy::DiskRestore, "");
        let Some(vm) = restoring.find(|vm| disk_restore_of(vm).is_some_and(is_meant)) else {
            return Ok(CommandResponse::default());
        };
        let name = spec_of(vm).name.clone();
        if report.news() == SnapshotUpdate::Done {
            self.commit_restore(&name);
            self.vm_event(
                event_kind!("vm.restored"),
                &name,
                format!("{name} has the disks of the snapshot"),
            );
            return Ok(applied());
        }
        let unsaid = || reason(Code::DiskUnusable, "its host gave no reason");
        let why = self.stored(report.reason.as_ref().map_or_else(unsaid, bounded));
        if let Some(restore) = &mut self.vm_mut(&name).restore {
            restore.failure = Some(why);
        }
        Ok(applied())
    }
}

/// Checks that a snapshot in progress of a stopped VM can still capture its volumes consistently.
fn check_valid(state: &State, snapshot: &Snapshot) -> Result<(), ApiError> {
    if state.recovery().is_some() {
        let message = "the cluster was restored from a backup, and the VM may have run since";
        return Err(ApiError::new(Code::Recovering, message));
    }
    if snapshot.phase() == SnapshotPhase::Creating && !state.host_is_up(&snapshot.host) {
        let message = format!("its host {} is down", snapshot.host);
        return Err(ApiError::new(Code::HostDown, message));
    }
    if snapshot.phase() == SnapshotPhase::Creating {
        state.check_not_unreachable(&snapshot.host)?;
    }
    check_volumes_unchanged(state, snapshot)
}

/// The VM's restore, updated with a new host or a failure; `None` if it is unchanged.
fn updated_restore(state: &State, vm: &Vm) -> Option<Restore> {
    let restore = disk_restore_of(vm).filter(|restore| restore.failure.is_none())?;
    let (host, failure) = match restore_host(state, vm) {
        Ok(host) => (host.unwrap_or_default(), None),
        Err(fault) if fault.code == Code::HostDown => ("", None),
        Err(fault) => ("", Some(fault.to_reason())),
    };
    (host != restore.host || failure.is_some()).then(|| Restore {
        host: host.to_owned(),
        failure,
        ..restore.clone()
    })
}
