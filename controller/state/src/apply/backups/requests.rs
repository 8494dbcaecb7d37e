//! Starts backup tasks: backups, deletions, verifications, prunings, protections and scheduled work.

use drover_proto::backups::HEALTH_IDS_MAX;
use drover_proto::v1::backup_job::Work;
use drover_proto::v1::{
    BackupTask, CreateVmBackupRequest, DeleteVmBackup, MaintainBackups, ProtectVmBackup, PruneVmBackups,
    ScheduleBackup, ServedRun, TakeBackup, VerifyVmBackups,
};
use drover_proto::{ApiError, Code};

use crate::apply::{Applied, Tx, applied};
use crate::backups::due::{checks_first, daily_check, scheduled_task};
use crate::backups::health::{add_id, can_survey, has_id, protected};
use crate::backups::settings::{check_freeze, check_prunable, check_writable};
use crate::backups::tasks::{host_for, is_fatal, is_urgent, new_task};
use crate::backups::{backups_not_found, checked_backup};
use crate::conflicts::{Intent, check_free};
use crate::fields;
use crate::state::backups::{TaskBy, store_of, work_of};
use crate::vms::uuid::{self, uuid_of};

impl Tx<'_> {
    /// Starts a task that a user requested. Rejects the task if no host can ever run it.
    pub(super) fn request_task(&mut self, task: BackupTask) -> Applied {
        self.check_operation_fits()?;
        if let Some(fault) = host_for(self.state, &task).err().filter(is_fatal) {
            return Err(fault);
        }
        if is_urgent(self.state, &task) {
            let others = self.state.backups.tasks.find(TaskBy::Vm, &task.uuid);
            let prunings =
                others.filter(|other| other.scheduled && other.prunes && other.store == task.store);
            for pruning in prunings.cloned().collect::<Vec<_>>() {
                self.postpone_attempt(pruning);
            }
        }
        self.add_task(task);
        Ok(applied())
    }

    pub(crate) fn create_vm_backup(&mut self, request: &CreateVmBackupRequest) -> Applied {
        let vm = (self.known_vm("vm", &request.vm))
            .or_else(|fault| self.state.vm_with_uuid(&request.vm).ok_or(fault))?;
        check_free(Intent::Change, "vm", vm)?;
        check_freeze("freeze", request.freeze)?;
        let store = store_of(self.state.backup_store("store", &request.store)?);
        check_writable("store", store, "take backups")?;
        let take = TakeBackup {
            freeze: request.freeze,
            audit: request.full_read,
            ..TakeBackup::default()
        };
        let task = new_task(self.state, &store.name, uuid_of(vm), Work::Take(take));
        self.request_task(task)
    }

    pub(crate) fn delete_vm_backup(&mut self, delete: &DeleteVmBackup) -> Applied {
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
        check_writable("store", store, "delete backups")?;
        let record = self.state.backups.record(&found.uuid, &store.name);
        if record.is_some_and(|record| has_id(protected(record), &found.id)) {
            let message = format!(
                "backup {} is protected; run `ctl backup unprotect` first",
                found.id
            );
            return Err(ApiError::new(Code::BackupProtected, message).field("backup"));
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

    pub(crate) fn verify_vm_backups(&mut self, verify: &VerifyVmBackups) -> Applied {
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

    pub(crate) fn prune_vm_backups(&mut self, prune: &PruneVmBackups) -> Applied {
        let asked = prune.asked.clone().unwrap_or_default();
        fields::name("vm", &asked.vm)?;
        if !uuid::is_valid(&prune.uuid) {
            return Err(backups_not_found(&asked.vm));
        }
        let store = store_of(self.state.backup_store("store", &prune.store)?);
        if let Err(fault) = check_prunable("store", store, "prune backups") {
            let record = self.state.backups.record(&prune.uuid, &store.name);
            let health = record.and_then(|record| record.health.as_ref());
            if !asked.damaged || health.is_none_or(|health| health.missing.is_empty()) {
                return Err(fault);
            }
            let store = store.name.clone();
            return self.forget_missing_backups(&prune.uuid, &store);
        }
        let work = MaintainBackups {
            prune: true,
            delete_damaged: asked.damaged,
            ..MaintainBackups::default()
        };
        let task = BackupTask {
            prunes: true,
            ..new_task(self.state, &store.name, &prune.uuid, Work::Maintain(work))
        };
        self.request_task(task)
    }

    /// Accepts the loss of backups in a store that the cluster does not prune, and surveys the remaining ones.
    fn forget_missing_backups(&mut self, uuid: &str, store: &str) -> Applied {
        let task = new_task(
            self.state,
            store,
            uuid,
            Work::Maintain(MaintainBackups::default()),
        );
        if let Some(fault) = host_for(self.state, &task).err().filter(is_fatal) {
            return Err(fault);
        }
        self.check_operation_fits()?;
        // A running job would report the same backups again.
        let others = self.state.backups.tasks.find(TaskBy::Vm, uuid);
        let surveys =
            others.filter(|other| other.store == store && matches!(work_of(other), Work::Maintain(_)));
        for survey in surveys.cloned().collect::<Vec<_>>() {
            self.postpone_attempt(survey);
        }
        self.record_in(uuid, store)
            .health
            .get_or_insert_default()
            .missing
            .clear();
        self.add_task(task);
        Ok(applied())
    }

    /// A protection holds from the request on, and ends only with a job's report. So a lost report deletes nothing.
    pub(crate) fn protect_vm_backup(&mut self, protect: &ProtectVmBackup) -> Applied {
        let asked = protect.asked.clone().unwrap_or_default();
        fields::name("vm", &asked.vm)?;
        let found = protect.backup.clone().unwrap_or_default();
        let store = store_of(self.state.backup_store("store", &found.store)?);
        check_prunable("store", store, "change the protection of backups")?;
        let backup = checked_backup(found.clone(), &store.name, &found.uuid)?;
        let others = self
            .state
            .backups
            .record(&backup.uuid, &store.name)
            .map(protected)
            .unwrap_or_default();
        if asked.protected && others.len() >= HEALTH_IDS_MAX && !has_id(others, &backup.id) {
            let message = format!(
                "{} has {HEALTH_IDS_MAX} protected backups, the maximum; release one with `ctl backup unprotect`",
                asked.vm
            );
            return Err(fields::invalid("backup", message));
        }
        let mut work = MaintainBackups::default();
        match asked.protected {
            true => work.protect.push(backup.id.clone()),
            false => work.unprotect.push(backup.id.clone()),
        }
        let task = new_task(self.state, &store.name, &backup.uuid, Work::Maintain(work));
        let response = self.request_task(task)?;
        if asked.protected {
            let health = self
                .record_in(&backup.uuid, &backup.store)
                .health
                .get_or_insert_default();
            add_id(&mut health.protected, &backup.id);
        }
        Ok(response)
    }

    /// Starts scheduled work and marks it as done, so that a failure or cancellation causes no immediate repeat.
    pub(crate) fn schedule_backup(&mut self, asked: &ScheduleBackup) -> Applied {
        self.check_operation_fits()?;
        let (state, now_ms) = (&*self.state, self.now_ms);
        let Some(task) = scheduled_task(state, asked, now_ms) else {
            return Err(ApiError::new(
                Code::Changed,
                "the work is not due, or must wait for its turn",
            ));
        };
        let known = state.backups.record(&task.uuid, &task.store);
        let surveys = task.policy.is_empty() && can_survey(state);
        let is_checked = known.is_some_and(|record| daily_check(state, record, now_ms, surveys).is_some());
        let defers_pruning = !task.prunes && known.is_some_and(|record| checks_first(state, record));
        let (policies, event) = (state.backups.policies.clone(), self.take_id());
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
                record.needs_verification &= !surveys;
                record.maintained_event = event;
                if is_checked {
                    record.checked_ms = now_ms;
                }
            }
        }
        if let Some(outcome) = self.outcome_mut(&task) {
            outcome.retry_ms = 0;
        }
        self.add_task(task);
        Ok(applied())
    }
}
