//! Starts backup tasks: backups, deletions, verifications and scheduled work.

use drover_proto::v1::backup_job::Work;
use drover_proto::v1::{
    BackupTask, CreateVmBackupRequest, DeleteVmBackup, MaintainBackups, ScheduleBackup, ServedRun,
    TakeBackup, VerifyVmBackups,
};
use drover_proto::{ApiError, Code};

use crate::apply::{Applied, Tx, applied};
use crate::backups::due::{daily_check, is_pruning_failing, scheduled_task};
use crate::backups::settings::check_freeze;
use crate::backups::tasks::{host_for, is_fatal, new_task};
use crate::backups::{backups_not_found, checked_backup};
use crate::fields;
use crate::operations::conflicts::{Intent, check_free};
use crate::state::backups::store_of;
use crate::vms::uuid::{self, uuid_of};

impl Tx<'_> {
    /// Starts a task that a user requested. Rejects the task if no host can ever run it.
    pub(super) fn request_task(&mut self, task: BackupTask) -> Applied {
        self.check_operation_fits()?;
        if let Some(fault) = host_for(self.state, &task).err().filter(is_fatal) {
            return Err(fault);
        }
        self.add_task(task);
        Ok(applied())
    }

    pub(in crate::apply) fn create_vm_backup(&mut self, request: &CreateVmBackupRequest) -> Applied {
        let vm = (self.known_vm("vm", &request.vm))
            .or_else(|fault| self.state.vm_with_uuid(&request.vm).ok_or(fault))?;
        check_free(Intent::Change, "vm", vm)?;
        check_freeze("freeze", request.freeze)?;
        let store = store_of(self.state.backup_store("store", &request.store)?);
        let take = TakeBackup {
            freeze: request.freeze,
            audit: request.full_read,
            ..TakeBackup::default()
        };
        let task = new_task(self.state, &store.name, uuid_of(vm), Work::Take(take));
        self.request_task(task)
    }

    pub(in crate::apply) fn delete_vm_backup(&mut self, delete: &DeleteVmBackup) -> Applied {
        fields::name("vm", delete.asked.as_ref().map_or("", |asked| asked.vm.as_str()))?;
        let found = delete.backup.clone().unwrap_or_default();
        let store = store_of(self.state.backup_store("store", &found.store)?);
        if store.append_only {
            let message = format!(
                "backup store {} is append-only: its owner must delete the backup, with `restic forget --prune`",
                store.name
            );
            return Err(ApiError::new(Code::StoreRefused, message).field("store"));
        }
        let checked = |backup| checked_backup(backup, &store.name, &found.uuid);
        let work = MaintainBackups {
            delete: vec![checked(found.clone())?.id],
            ..MaintainBackups::default()
        };
        let task = BackupTask {
            prunes: true,
            remaining: delete.remaining.clone().map(checked).transpose()?,
            ..new_task(self.state, &store.name, &found.uuid, Work::Maintain(work))
        };
        self.request_task(task)
    }

    pub(in crate::apply) fn verify_vm_backups(&mut self, verify: &VerifyVmBackups) -> Applied {
        let name = verify.asked.as_ref().map_or("", |asked| asked.vm.as_str());
        fields::name("vm", name)?;
        if !uuid::is_valid(&verify.uuid) {
            return Err(backups_not_found(name));
        }
        let store = store_of(self.state.backup_store("store", &verify.store)?);
        let work = MaintainBackups {
            verify_part: 1,
            verify_parts: 1,
            ..MaintainBackups::default()
        };
        let task = new_task(self.state, &store.name, &verify.uuid, Work::Maintain(work));
        self.request_task(task)
    }

    /// Starts scheduled work and marks it as done, so that a failure or cancellation causes no immediate repeat.
    pub(in crate::apply) fn schedule_backup(&mut self, asked: &ScheduleBackup) -> Applied {
        self.check_operation_fits()?;
        let (state, now_ms) = (&*self.state, self.now_ms);
        let Some(task) = scheduled_task(state, asked, now_ms) else {
            return Err(ApiError::new(
                Code::Changed,
                "the work is not due, or must wait for its turn",
            ));
        };
        let known = state.backups.record(&task.uuid, &task.store);
        let is_checked = known.is_some_and(|record| daily_check(state, record, now_ms).is_some());
        let defers_pruning = !task.prunes && known.is_some_and(|record| is_pruning_failing(state, record));
        let (policies, event) = (state.backups.policies.clone(), state.next_event);
        let record = self.record_mut(&task);
        match policies.get(&task.policy) {
            Some(stored) => {
                let stays = |served: &ServedRun| {
                    served.policy != task.policy && policies.contains_key(&served.policy)
                };
                record.runs.retain(stays);
                record.runs.push(ServedRun {
                    policy: task.policy.clone(),
                    run: stored.run,
                });
            }
            None => {
                record.needs_pruning &= defers_pruning;
                record.maintained_event = event;
                if is_checked {
                    record.checked_ms = now_ms;
                }
            }
        }
        self.add_task(task);
        Ok(applied())
    }
}
