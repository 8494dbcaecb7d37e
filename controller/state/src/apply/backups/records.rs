//! Records each VM's backup results and failures, and the last labels of deleted VMs.

use drover_proto::text::Text;
use drover_proto::v1::backup_job::Work;
use drover_proto::v1::{BackupRecord, BackupTask, MaintainBackups, Reason, Vm, VmBackup};
use drover_proto::{Code, text};

use crate::apply::Tx;
use crate::backups::due::is_pruning_failing;
use crate::limits::{BACKUP_HOSTS_TRIED_MAX, DELETED_BACKUP_RECORDS_MAX};
use crate::reasons::with_code;
use crate::state::backups::{RecordBy, TaskBy, work_of};
use crate::state::spec_of;

fn is_damage(why: &Reason) -> bool {
    why.code == Code::BackupDamaged.as_str()
}

impl Tx<'_> {
    /// The record of the task's repository, which is created if necessary.
    pub(super) fn record_mut(&mut self, task: &BackupTask) -> &mut BackupRecord {
        let key = (task.uuid.clone(), task.store.clone());
        if !self.state.backups.records.contains_key(&key) {
            let mut record = BackupRecord {
                uuid: task.uuid.clone(),
                store: task.store.clone(),
                ..BackupRecord::default()
            };
            if self.state.vm_with_uuid(&task.uuid).is_none() {
                let (name, labels) = self.state.backup_owner(&task.uuid).unwrap_or_default();
                (record.vm, record.labels) = (name.to_owned(), labels.to_vec());
                record.deleted_event = self.state.next_event;
                self.drop_old_backup_records();
            }
            self.state.backups.records.insert(key.clone(), record);
        }
        let records = &mut self.state.backups.records;
        records.get_mut(&key).expect("it was inserted")
    }

    fn drop_old_backup_records(&mut self) {
        let records = &mut self.state.backups.records;
        let deleted = records.tagged(RecordBy::Deleted, "");
        let excess = deleted.len().saturating_sub(DELETED_BACKUP_RECORDS_MAX);
        for (_, key) in deleted.keys().take(excess) {
            records.remove(key);
        }
    }

    pub(super) fn change_records_of(&mut self, uuid: &str, change: impl Fn(&mut BackupRecord)) {
        let records = self.state.backups.records_of(uuid);
        let stores: Vec<String> = records.iter().map(|record| record.store.clone()).collect();
        for store in stores {
            if let Some(record) = self.state.backups.records.get_mut(&(uuid.to_owned(), store)) {
                change(record);
            }
        }
    }

    /// Stores the last name and labels of a VM that is being removed. They control access to its backups.
    pub(in crate::apply) fn keep_backups_of_deleted(&mut self, vm: &Vm) {
        if self.state.backups.stores.is_empty() {
            return;
        }
        let (spec, event) = (spec_of(vm), self.state.next_event);
        self.change_records_of(&spec.uuid, |record| {
            (record.vm, record.labels) = (spec.name.clone(), spec.labels.clone());
            (record.deleted_event, record.needs_pruning) = (event, false);
        });
        self.drop_old_backup_records();
        let tasks = &mut self.state.backups.tasks;
        for (_, number) in tasks.tagged(TaskBy::Vm, &spec.uuid).keys() {
            tasks.touch(*number);
        }
    }

    /// Releases the repositories that the host was pruning. The host is off, or has returned without the job.
    pub(in crate::apply) fn release_repositories(&mut self, host: &str) {
        let records = &mut self.state.backups.records;
        if records.is_empty() {
            return;
        }
        for (_, key) in records.tagged(RecordBy::PruningHost, host).keys() {
            if let Some(record) = records.get_mut(key) {
                record.pruning_host.clear();
            }
        }
    }

    /// Emits an event for the task's VM, or for the backup store if the VM does not exist.
    pub(super) fn task_event(&mut self, kind: &str, task: &BackupTask, message: Text) {
        let (name, subject) = match self.state.vm_with_uuid(&task.uuid).map(spec_of) {
            Some(spec) => (spec.name.clone(), format!("vm/{}", spec.name)),
            None => (task.uuid.clone(), format!("backup-store/{}", task.store)),
        };
        self.event(
            kind,
            subject,
            text![name, " in store ", &task.store, ": ", message],
        );
    }

    pub(super) fn note_backup(&mut self, task: &BackupTask, is_audit: bool, backup: VmBackup) {
        let disks = backup.disks.iter().map(|disk| disk.untracked_blocks);
        let untracked = disks.fold(0, u64::saturating_add);
        if untracked > 0 {
            let message = format!(
                "the audit has found {untracked} changed blocks that were not tracked; backup {} has them, but earlier ones may not",
                backup.id
            );
            self.task_event("backup.untracked_blocks", task, message.into());
        }
        let (now_ms, event) = (self.now_ms, self.state.next_event);
        let record = self.record_mut(task);
        if is_audit || record.audited_ms == 0 {
            (record.audited_ms, record.untracked_blocks) = (now_ms, untracked);
        }
        if (record.last_good.as_ref()).is_some_and(|last| last.generation != backup.generation) {
            // Reset the maintenance results, because any recorded damage applies only to the previous backup generation.
            (record.maintenance_failure, record.verified_parts) = (None, 0);
        }
        (record.last_good, record.good_event) = (Some(backup), event);
        (record.failure, record.failed_ms) = (None, 0);
        record.needs_pruning |= task.scheduled;
    }

    /// Records a successful maintenance task. `newest` is the ID of the newest remaining backup.
    pub(super) fn note_maintenance(&mut self, task: &BackupTask, work: &MaintainBackups, newest: &str) {
        let now_ms = self.now_ms;
        let known = self.state.backups.record(&task.uuid, &task.store);
        let is_unpruned = !task.prunes && known.is_some_and(|record| is_pruning_failing(self.state, record));
        let record = self.record_mut(task);
        if (record.last_good.as_ref()).is_some_and(|last| work.delete.contains(&last.id)) {
            record.last_good = task.remaining.clone().filter(|remaining| remaining.id == newest);
        }
        if task.prunes {
            record.last_pruner.clear();
        }
        // The store works, so blame the earlier failures on the hosts that reported them.
        let mut failed = Vec::new();
        for host in task.failed_hosts.iter().chain(&record.failed_hosts) {
            if *host != task.host && !failed.contains(host) && failed.len() < BACKUP_HOSTS_TRIED_MAX {
                failed.push(host.clone());
            }
        }
        record.failed_hosts = failed;
        let ends_round = work.verify_parts > 0 && work.verify_part == work.verify_parts;
        if work.verify_parts > 0 {
            if work.verify_part == 1 {
                newest.clone_into(&mut record.verifying_backup);
            }
            (record.verified_parts, record.verified_ms) = (work.verify_part, now_ms);
        }
        if ends_round {
            record.verified_backup = std::mem::take(&mut record.verifying_backup);
            record.verified_parts = 0;
        }
        // Only a complete verification round clears damage, and a verification does not clear a pruning failure.
        record
            .maintenance_failure
            .take_if(|why| if is_damage(why) { ends_round } else { !is_unpruned });
    }

    /// Stops counting a backup as good once a job has tried to delete it, because the job deletes before it prunes.
    pub(super) fn note_unfinished_deletion(&mut self, task: &BackupTask) {
        let Work::Maintain(work) = work_of(task) else {
            return;
        };
        let record = self.state.backups.record(&task.uuid, &task.store);
        let last_good = record.and_then(|record| record.last_good.as_ref());
        if task.attempts > 0 && last_good.is_some_and(|last| work.delete.contains(&last.id)) {
            self.record_mut(task).last_good.clone_from(&task.remaining);
        }
    }

    pub(super) fn note_task_failure(&mut self, task: &BackupTask, why: Reason) {
        let (now_ms, message) = (self.now_ms, with_code(&why));
        let kind = match work_of(task) {
            Work::Read(_) => return,
            Work::Take(_) => {
                let record = self.record_mut(task);
                (record.failure, record.failed_ms) = (Some(why), now_ms);
                "backup.failed"
            }
            Work::Maintain(_) => {
                let record = self.record_mut(task);
                // A missing backup is not a failure if no good backup is recorded.
                if record.last_good.is_none() && why.code == Code::BackupNotFound.as_str() {
                    return;
                }
                if is_damage(&why) {
                    record.verified_parts = 0;
                }
                if is_damage(&why) || !record.maintenance_failure.as_ref().is_some_and(is_damage) {
                    record.maintenance_failure = Some(why);
                }
                "backup.maintenance_failed"
            }
        };
        self.task_event(kind, task, message);
    }
}
