//! Records each VM's backup results and failures, and the last labels of deleted VMs.

use drover_proto::backups::id_text;
use drover_proto::text::Text;
use drover_proto::v1::backup_job::Work;
use drover_proto::v1::{
    BackupJobResult, BackupRecord, BackupTask, MaintainBackups, PolicyOutcome, Reason, ServedRun, TakeBackup,
    Vm, VmBackup,
};
use drover_proto::{Code, text};

use crate::apply::Tx;
use crate::backups::audits::note_slice;
use crate::backups::due::{due_since, is_pruning_failing};
use crate::backups::health::{HOUR_MS, is_damage, is_in_doubt, is_lost};
use crate::backups::tasks::check_possible;
use crate::event_kind;
use crate::levels::BACKUP_HEALTH;
use crate::limits::{BACKUP_HOSTS_TRIED_MAX, DELETED_BACKUP_RECORDS_MAX};
use crate::notifications::EventKind;
use crate::reasons::with_code;
use crate::state::backups::{RecordBy, TaskBy, policy_of, work_of};
use crate::state::spec_of;

/// Whether a policy's run that has failed for this reason is repeated every hour.
fn is_made_up(why: &Reason) -> bool {
    matches!(
        Code::parse(&why.code),
        Some(Code::StoreUnreachable | Code::StoreFull | Code::HostDown | Code::BackupInterrupted)
    )
}

/// The backup that replaces a deleted last good backup.
fn successor(record: &BackupRecord, task: &BackupTask) -> Option<VmBackup> {
    task.remaining
        .clone()
        .filter(|remaining| !is_lost(record, &remaining.id))
}

impl Tx<'_> {
    /// The record of the task's repository, which is created if necessary.
    pub(super) fn record_mut(&mut self, task: &BackupTask) -> &mut BackupRecord {
        self.record_in(&task.uuid, &task.store)
    }

    pub(super) fn record_in(&mut self, uuid: &str, store: &str) -> &mut BackupRecord {
        let key = (uuid.to_owned(), store.to_owned());
        if !self.state.backups.records.contains_key(&key) {
            let mut record = BackupRecord {
                uuid: uuid.to_owned(),
                store: store.to_owned(),
                ..BackupRecord::default()
            };
            if self.state.vm_with_uuid(uuid).is_none() {
                let (name, labels) = self.state.backup_owner(uuid).unwrap_or_default();
                (record.vm, record.labels) = (name.to_owned(), labels.to_vec());
                record.deleted_event = self.take_id();
                self.drop_old_backup_records();
            }
            self.state.backups.records.insert(key.clone(), record);
        }
        let records = &mut self.state.backups.records;
        records.get_mut(&key).expect("it was inserted")
    }

    /// The results of the task's policy, which are created if necessary. `None` if the task has no policy.
    pub(super) fn outcome_mut(&mut self, task: &BackupTask) -> Option<&mut PolicyOutcome> {
        if self.state.feature_level < BACKUP_HEALTH || !self.state.backups.policies.contains_key(&task.policy)
        {
            return None;
        }
        let record = self.record_mut(task);
        let at = record.outcomes.partition_point(|of| of.policy < task.policy);
        if record.outcomes.get(at).is_none_or(|of| of.policy != task.policy) {
            let first = PolicyOutcome {
                policy: task.policy.clone(),
                good_event: record.good_event,
                ..PolicyOutcome::default()
            };
            record.outcomes.insert(at, first);
        }
        record.outcomes.get_mut(at)
    }

    /// Notes the VMs that wait for a policy's first backup. A clock step can move their creation behind the policy's run.
    pub(crate) fn keep_first_backups_due(&mut self) {
        if self.state.feature_level < BACKUP_HEALTH {
            return;
        }
        let (vms, policies) = (self.state.vms.clone(), self.state.backups.policies.clone());
        for stored in policies.values() {
            let policy = policy_of(stored);
            for vm in vms.values().filter(|vm| due_since(stored, vm, None, 0).is_some()) {
                let runs = &mut self.record_in(&spec_of(vm).uuid, &policy.store).runs;
                if runs.iter().all(|served| served.policy != policy.name) {
                    runs.push(ServedRun {
                        policy: policy.name.clone(),
                        run: 0,
                    });
                }
            }
        }
    }

    /// Changes the selected records. It reads all records, so only an administrator's change of settings may call it.
    pub(super) fn change_records(
        &mut self,
        selects: impl Fn(&BackupRecord) -> bool,
        change: impl Fn(&mut BackupRecord),
    ) {
        let before = self.state.backups.records.clone();
        for (key, _) in before.iter().filter(|(_, record)| selects(record)) {
            if let Some(record) = self.state.backups.records.get_mut(key) {
                change(record);
            }
        }
    }

    /// Asks for a pruning of each repository in a full store that was not maintained since the last policy run.
    fn prune_full_store(&mut self, store: &str) {
        let policies = self
            .state
            .backup_policies()
            .filter(|stored| policy_of(stored).store == store);
        let run = policies.map(|stored| stored.run).max().unwrap_or(0);
        let records = &mut self.state.backups.records;
        let pruned = records.tagged(RecordBy::Pruned, store);
        for (_, key) in pruned.keys().take_while(|(event, _)| *event < run) {
            if let Some(record) = records.get_mut(key) {
                record.needs_pruning = true;
            }
        }
    }

    fn drop_old_backup_records(&mut self) {
        let records = &mut self.state.backups.records;
        let deleted = records.tagged(RecordBy::Deleted, "");
        let excess = deleted.len().saturating_sub(DELETED_BACKUP_RECORDS_MAX);
        for (_, key) in deleted.keys().take(excess) {
            records.remove(key);
        }
    }

    pub(crate) fn change_records_of(&mut self, uuid: &str, change: impl Fn(&mut BackupRecord)) {
        let records = self.state.backups.records_of(uuid);
        let stores: Vec<String> = records.iter().map(|record| record.store.clone()).collect();
        for store in stores {
            if let Some(record) = self.state.backups.records.get_mut(&(uuid.to_owned(), store)) {
                change(record);
            }
        }
    }

    /// Stores the last name and labels of a VM that is being removed. They control access to its backups.
    pub(crate) fn keep_backups_of_deleted(&mut self, vm: &Vm) {
        if self.state.backups.stores.is_empty() {
            return;
        }
        let (spec, event) = (spec_of(vm), self.take_id());
        let deleted_ms = if self.state.feature_level >= BACKUP_HEALTH && vm.deleting {
            self.now_ms
        } else {
            0
        };
        self.change_records_of(&spec.uuid, |record| {
            (record.vm, record.labels) = (spec.name.clone(), spec.labels.clone());
            (record.deleted_event, record.needs_pruning) = (event, false);
            record.deleted_ms = deleted_ms;
        });
        self.drop_old_backup_records();
        let tasks = &mut self.state.backups.tasks;
        for (_, number) in tasks.tagged(TaskBy::Vm, &spec.uuid).keys() {
            tasks.touch(*number);
        }
    }

    /// Releases the repositories that the host was pruning. The host is off, or has returned without the job.
    pub(crate) fn release_repositories(&mut self, host: &str) {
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
    pub(super) fn task_event(&mut self, kind: EventKind, task: &BackupTask, message: Text) {
        self.record_event(kind, &task.uuid, &task.store, message);
    }

    pub(super) fn record_event(&mut self, kind: EventKind, uuid: &str, store: &str, message: Text) {
        let (name, subject) = match self.state.vm_with_uuid(uuid).map(spec_of) {
            Some(spec) => (spec.name.clone(), format!("vm/{}", spec.name)),
            None => (uuid.to_owned(), format!("backup-store/{store}")),
        };
        self.event(kind, subject, text![name, " in store ", store, ": ", message]);
    }

    pub(super) fn note_backup(
        &mut self,
        task: &BackupTask,
        take: &TakeBackup,
        backup: VmBackup,
        result: &BackupJobResult,
    ) {
        let disks = backup.disks.iter().map(|disk| disk.untracked_blocks);
        let untracked = disks.fold(0, u64::saturating_add);
        if untracked > 0 {
            let message = format!(
                "the audit has found {untracked} changed blocks that were not tracked; backup {} has them, but earlier ones may not",
                backup.id
            );
            self.task_event(event_kind!("backup.untracked_blocks"), task, message.into());
        }
        let (now_ms, event) = (self.now_ms, self.take_id());
        if let Some(outcome) = self.outcome_mut(task) {
            *outcome = PolicyOutcome {
                policy: task.policy.clone(),
                good_event: event,
                warnings: backup.warnings.clone(),
                ..PolicyOutcome::default()
            };
        }
        let record = self.record_mut(task);
        if take.audit || record.audited_ms == 0 {
            (record.audited_ms, record.untracked_blocks) = (now_ms, untracked);
            (record.next_audit_part, record.audit_failure) = (0, None);
        } else if let Some(slice) = take.audit_slice.filter(|_| result.audited_slice) {
            note_slice(record, slice, untracked, now_ms);
        } else if !take.warnings.is_empty() {
            // Only `skip_audit` gives a job a warning.
            record.audit_failure.clone_from(&task.interruption);
        }
        if (record.last_good.as_ref()).is_some_and(|last| last.generation != backup.generation) {
            // These results are those of the previous generation, whose damage `note_backup_history` has recorded.
            (record.maintenance_failure, record.verified_parts) = (None, 0);
        }
        (record.last_good, record.good_event) = (Some(backup), event);
        (record.failure, record.failed_ms) = (None, 0);
        record.needs_pruning |= task.scheduled;
    }

    /// Records a successful maintenance task. `newest` is the ID of the newest remaining backup.
    /// `is_partial` says that a verification has skipped older generations.
    pub(super) fn note_maintenance(
        &mut self,
        task: &BackupTask,
        work: &MaintainBackups,
        newest: &str,
        is_partial: bool,
    ) {
        let now_ms = self.now_ms;
        let known = self.state.backups.record(&task.uuid, &task.store);
        let is_unpruned = !task.prunes && known.is_some_and(|record| is_pruning_failing(self.state, record));
        let record = self.record_mut(task);
        if (record.last_good.as_ref()).is_some_and(|last| work.delete.contains(&last.id)) {
            record.last_good = successor(record, task).filter(|remaining| remaining.id == newest);
        }
        if let Some(health) = record.health.as_mut().filter(|_| !work.delete.is_empty()) {
            for list in [&mut health.known, &mut health.damaged, &mut health.missing] {
                list.retain(|number| !work.delete.contains(&id_text(*number)));
            }
        }
        // Even an older worker has refuted a suspicion if it has read all data, and found the last good backup.
        let has_last = record.last_good.as_ref().is_some_and(|last| last.id == newest);
        if work.verify_parts == 1 && !is_partial && has_last && !record.needs_verification {
            record.suspected_damage = None;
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
        record.maintenance_failure.take_if(|why| {
            if is_damage(why) {
                ends_round && !is_partial
            } else {
                !is_unpruned
            }
        });
    }

    /// Stops counting a backup as good once a job has tried to delete it, because the job deletes before it prunes.
    pub(super) fn note_unfinished_deletion(&mut self, task: &BackupTask) {
        let Work::Maintain(work) = work_of(task) else {
            return;
        };
        let record = self.state.backups.record(&task.uuid, &task.store);
        let last_good = record.and_then(|record| record.last_good.as_ref());
        if task.attempts > 0 && last_good.is_some_and(|last| work.delete.contains(&last.id)) {
            let record = self.record_mut(task);
            record.last_good = successor(record, task);
        }
    }

    pub(super) fn note_task_failure(&mut self, task: &BackupTask, why: Reason) {
        let has_health = self.state.feature_level >= BACKUP_HEALTH;
        // Work that a user's change has cancelled says nothing about the backups.
        if has_health && why.code == Code::Cancelled.as_str() && check_possible(self.state, task).is_err() {
            return;
        }
        let (now_ms, message) = (self.now_ms, with_code(&why));
        let kind = match work_of(task) {
            Work::Read(_) => return,
            Work::Take(_) => {
                if has_health && why.code == Code::StoreFull.as_str() {
                    self.prune_full_store(&task.store);
                }
                if let Some(outcome) = self.outcome_mut(task) {
                    outcome.retry_ms = if is_made_up(&why) {
                        now_ms.saturating_add(HOUR_MS)
                    } else {
                        0
                    };
                    (outcome.failure, outcome.failed_ms) = (Some(why), now_ms);
                } else {
                    let record = self.record_mut(task);
                    (record.failure, record.failed_ms) = (Some(why), now_ms);
                }
                event_kind!("backup.failed")
            }
            Work::Maintain(_) => {
                let record = self.record_mut(task);
                // A missing backup is not a failure if no good backup is recorded.
                if record.last_good.is_none() && why.code == Code::BackupNotFound.as_str() {
                    return;
                }
                if !is_damage(&why) {
                    record.maintenance_failure.take_if(|known| !is_damage(known));
                    record.maintenance_failure.get_or_insert(why);
                } else if !is_in_doubt(record) {
                    (record.maintenance_failure, record.verified_parts) = (Some(why), 0);
                }
                event_kind!("backup.maintenance_failed")
            }
        };
        self.task_event(kind, task, message);
    }
}
