//! Records what jobs and the leader have found in a store, and announces the problems that follow from it.

use drover_proto::backups::{HEALTH_IDS_MAX, id_number};
use drover_proto::v1::backup_job::Work;
use drover_proto::v1::{
    AnnounceBackupProblems, BackupHealth, BackupJobResult, BackupRecord, BackupTask, CommandResponse,
    MaintainBackups, NoteBackupStore, Reason, VmBackup,
};
use drover_proto::{ApiError, Code, text};

use crate::apply::{Applied, Tx, applied, bounded};
use crate::backups::health::{
    add_id, can_survey, has_id, has_losses, is_damage, is_foreign, is_in_doubt, is_lost, newest_missing,
};
use crate::backups::problems::{VmBackups, store_failure};
use crate::backups::saved::checked_backup;
use crate::event_kind;
use crate::levels::BACKUP_HEALTH;
use crate::limits::NOTED_BACKUPS_MAX;
use crate::reasons::with_code;
use crate::state::backups::{TaskBy, is_read, work_of};

fn bounded_health(reported: &BackupHealth) -> BackupHealth {
    let newest = |ids: &[u32]| -> Vec<u32> { ids.iter().copied().take(HEALTH_IDS_MAX).collect() };
    BackupHealth {
        known: newest(&reported.known),
        damaged: newest(&reported.damaged),
        missing: newest(&reported.missing),
        protected: newest(&reported.protected),
        damage: reported.damage.as_ref().map(bounded),
        usage: reported.usage,
        locks_renewed_ms: reported.locks_renewed_ms,
    }
}

/// Marks the [`newest_missing`] backups in a job's report. Only the record still knows their order.
fn mark_newest_missing(record: &BackupRecord, health: &mut BackupHealth) {
    let newest_first = (record.health.iter().flat_map(newest_missing))
        .chain(record.last_good.as_ref().and_then(|last| id_number(&last.id)))
        .chain(record.health.iter().flat_map(|before| &before.known).copied());
    let gone: Vec<u32> = newest_first.take_while(|id| !health.known.contains(id)).collect();
    let marked = health.missing.iter().filter(|id| gone.contains(id));
    health.known = marked
        .chain(&health.known)
        .copied()
        .take(HEALTH_IDS_MAX)
        .collect();
}

/// Replaces the record's health, and its last good backup if that is no longer good or a newer one was repaired or adopted.
fn replace_health(
    record: &mut BackupRecord,
    work: &MaintainBackups,
    mut health: BackupHealth,
    newest_intact: Option<VmBackup>,
) {
    let newest = newest_intact.filter(|newest| !is_foreign(record) && !has_id(&health.damaged, &newest.id));
    let last_ms = record.last_good.as_ref().map_or(0, |last| last.time_ms);
    if newest
        .as_ref()
        .is_some_and(|newest| newest.time_ms > last_ms.max(record.deleted_ms))
    {
        // Another cluster runs the deleted VM, so its backups must not expire.
        record.deleted_ms = 0;
    }
    let mut stays = false;
    if let Some(last) = &record.last_good {
        let newer = newest.as_ref().filter(|newest| newest.time_ms > last.time_ms);
        let (is_present, is_damaged) = (has_id(&health.known, &last.id), has_id(&health.damaged, &last.id));
        let is_deleted =
            work.delete.contains(&last.id) || work.delete_damaged || !work.expire_through.is_empty();
        // The job may not have expected this backup, but nobody's retention removes the newest one.
        if !(is_present || is_damaged || is_deleted) && newer.is_none() {
            add_id(&mut health.missing, &last.id);
        }
        stays = is_present
            && !is_damaged
            && newer.is_none_or(|newer| !record.adopted && !is_lost(record, &newer.id));
    }
    if newest
        .as_ref()
        .is_none_or(|newest| newest.time_ms <= last_ms || is_lost(record, &newest.id))
    {
        mark_newest_missing(record, &mut health);
    }
    if !stays {
        record.last_good = newest;
    }
    (record.health, record.adopted) = (Some(health), false);
}

/// Why a new backup suggests that earlier ones are lost, if it does.
fn sign_of_loss(record: &BackupRecord, backup: &VmBackup, previous: Option<&str>) -> Option<String> {
    let last = record.last_good.as_ref()?;
    if last.generation != backup.generation {
        return Some(format!(
            "backup {} is in generation {}, but backup {} in generation {}",
            backup.id, backup.generation, last.id, last.generation
        ));
    }
    let (previous, last_number) = (previous?, id_number(&last.id)?);
    let known = record.health.iter().flat_map(|health| &health.known);
    let mut older = known.skip_while(|number| **number != last_number).skip(1);
    let is_gone = previous.is_empty() || older.any(|number| Some(*number) == id_number(previous));
    is_gone.then(|| {
        format!(
            "backup {} was not in the store when {} was taken",
            last.id, backup.id
        )
    })
}

fn suspect(record: &mut BackupRecord, why: Reason) {
    (record.suspected_damage, record.needs_verification) = (Some(why), true);
}

impl Tx<'_> {
    /// Records the health that a maintenance job has reported. Returns the job's failure, if any.
    pub(super) fn note_health(
        &mut self,
        task: &BackupTask,
        work: &MaintainBackups,
        result: &BackupJobResult,
    ) -> Option<Reason> {
        let mut health = bounded_health(result.health.as_ref()?);
        // The job does not know of protections that were requested after it began.
        for other in self.state.backups.tasks.find(TaskBy::Vm, &task.uuid) {
            if let Work::Maintain(waiting) = work_of(other)
                && other.store == task.store
                && other.number != task.number
            {
                for id in &waiting.protect {
                    add_id(&mut health.protected, id);
                }
            }
        }
        let newest = result.newest_intact.clone();
        let newest = newest.and_then(|newest| checked_backup(newest, &task.store, &task.uuid).ok());
        let record = self.record_mut(task);
        replace_health(record, work, health, newest);
        let failure = result.failure.as_ref().map(bounded).or_else(|| {
            let message = "backups are damaged or missing; see `ctl backup status`";
            (work.verify_parts > 0 && has_losses(record))
                .then(|| ApiError::new(Code::BackupDamaged, message).to_reason())
        });
        if work.verify_parts == 1 && !record.needs_verification && failure.as_ref().is_none_or(is_damage) {
            record.suspected_damage = None;
            record.maintenance_failure.take_if(|why| is_damage(why));
        }
        if work.verify_parts > 0 && failure.as_ref().is_some_and(is_damage) {
            // Known damage must not keep the other parts from being read.
            record.verified_parts = work.verify_part % work.verify_parts;
        }
        failure
    }

    /// Records the suspicion that follows from an attempt's error, unless the record already explains the error.
    pub(super) fn note_damage(&mut self, task: &BackupTask, why: &Reason, has_health: bool) {
        if self.state.feature_level < BACKUP_HEALTH {
            return;
        }
        let known = self.state.backups.record(&task.uuid, &task.store);
        let is_news = match work_of(task) {
            Work::Read(read) if why.code == Code::BackupNotFound.as_str() => {
                let health = known.and_then(|record| record.health.as_ref());
                health.is_some_and(|health| has_id(&health.known, &read.backup))
            }
            _ if !is_damage(why) => false,
            Work::Read(read) => known.is_none_or(|record| !is_lost(record, &read.backup)),
            Work::Take(_) | Work::Maintain(_) => !(has_health && known.is_some_and(has_losses)),
        };
        if is_news {
            let record = self.record_mut(task);
            record.suspected_damage = Some(why.clone());
            // Repeating a full verification at once would only fail again.
            record.needs_verification |=
                !matches!(work_of(task), Work::Maintain(work) if work.verify_parts == 1);
        }
    }

    /// Records a new backup as known, and what it reveals about earlier ones. Call it before `last_good` changes.
    pub(super) fn note_backup_history(
        &mut self,
        task: &BackupTask,
        backup: &VmBackup,
        result: &BackupJobResult,
    ) {
        let is_append_only = self
            .state
            .backups
            .store(&task.store)
            .is_some_and(|store| store.append_only);
        let record = self.record_mut(task);
        let previous = result.previous_backup.as_deref();
        let sign = sign_of_loss(record, backup, previous);
        let sign = sign.map(|message| ApiError::new(Code::BackupDamaged, message).to_reason());
        if let Some(why) = result.damage.as_ref().map(bounded).or(sign) {
            suspect(record, why);
        }
        if record.last_good.is_none() && record.health.is_none() {
            record.adopted |= backup.generation > 1 || previous.is_some_and(|id| !id.is_empty());
        }
        let health = record.health.get_or_insert_default();
        health.known.retain(|id| !health.missing.contains(id));
        for good in record.last_good.iter().chain([backup]) {
            add_id(&mut health.known, &good.id);
        }
        if is_append_only {
            health.missing.clear();
        }
    }

    /// After a cluster restore, backups may have been pruned or protected, and deleted VMs may have returned.
    pub(super) fn distrust_backup_records(&mut self) {
        if self.state.feature_level < BACKUP_HEALTH {
            return;
        }
        let may_be_protected = can_survey(self.state);
        self.state.backups.records.update_all(|record| {
            record.deleted_ms = 0;
            if may_be_protected {
                (record.adopted, record.checked_ms) = (true, 0);
            }
            if let Some(health) = &mut record.health {
                health.known.clear();
            }
        });
    }

    /// Sets `BackupStore.failure`, with an event if the store has failed or recovered.
    pub(super) fn set_store_failure(&mut self, name: &str, failure: Option<Reason>) {
        if self
            .state
            .backups
            .store(name)
            .is_none_or(|store| store.failure == failure)
        {
            return;
        }
        let Some(stored) = self.state.backups.stores.get_mut(name) else {
            return;
        };
        let before = std::mem::replace(&mut stored.store.get_or_insert_default().failure, failure.clone());
        let (kind, message) = match failure {
            Some(_) if before.is_some() => return,
            Some(why) => (
                event_kind!("backup.store_failed"),
                with_code(&store_failure(name, &why)),
            ),
            None => (
                event_kind!("backup.store_recovered"),
                text!["backup store ", name, " can be opened again"],
            ),
        };
        self.event(kind, format!("backup-store/{name}"), message);
    }

    pub(crate) fn note_backup_store(&mut self, note: &NoteBackupStore) -> Applied {
        let store = note.store.as_str();
        if self.state.backups.store(store).is_none() {
            return Ok(CommandResponse::default());
        }
        let failure = note.failure.as_ref().map(|why| self.proposed(why));
        self.set_store_failure(store, failure);
        for found in note.found.iter().take(NOTED_BACKUPS_MAX) {
            let known = self.state.backups.record(&found.uuid, store);
            let mut tasks = self.state.backups.tasks.find(TaskBy::Vm, &found.uuid);
            // A task may be deleting the backup that the leader has seen.
            let is_news = tasks.all(|task| task.store != store || is_read(task))
                && self.state.vm_with_uuid(&found.uuid).is_some()
                && known.is_none_or(|record| record.last_good.is_none() && !is_lost(record, &found.id));
            if is_news && let Ok(backup) = checked_backup(found.clone(), store, &found.uuid) {
                let record = self.record_in(&found.uuid, store);
                (record.last_good, record.adopted, record.checked_ms) = (Some(backup), true, 0);
            }
        }
        for suspected in note.suspected.iter().take(NOTED_BACKUPS_MAX) {
            let is_news = match self.state.backups.record(&suspected.uuid, store) {
                Some(record) => !is_in_doubt(record),
                None => self.state.backup_owner(&suspected.uuid).is_some(),
            };
            if is_news && let Some(why) = &suspected.reason {
                let why = self.proposed(why);
                suspect(self.record_in(&suspected.uuid, store), why);
            }
        }
        Ok(applied())
    }

    pub(crate) fn announce_backup_problems(&mut self, announce: &AnnounceBackupProblems) -> Applied {
        let (uuid, store) = (announce.uuid.as_str(), announce.store.as_str());
        let unchanged = || ApiError::new(Code::Changed, "no problem of these backups has begun or ended");
        let vm = self.state.vm_with_uuid(uuid);
        let selecting = vm.map(|vm| self.state.policies_selecting(vm)).unwrap_or_default();
        let backups = VmBackups {
            store: self.state.backups.store(store).ok_or_else(unchanged)?,
            vm,
            record: self.state.backups.record(uuid, store),
            selecting: &selecting,
        };
        let kinds = backups.changed_kinds().ok_or_else(unchanged)?;
        let kinds: Vec<String> = kinds.into_iter().map(str::to_owned).collect();
        let mut begun = backups.problems();
        let before = std::mem::replace(&mut self.record_in(uuid, store).announced, kinds.clone());
        begun.retain(|problem| kinds.contains(&problem.kind) && !before.contains(&problem.kind));
        begun.dedup_by(|later, first| later.kind == first.kind);
        for problem in begun {
            let message = text![problem.kind, ": ", with_code(&problem.reason.unwrap_or_default())];
            self.record_event(event_kind!("backup.problem"), uuid, store, message);
        }
        for kind in before.iter().filter(|kind| !kinds.contains(kind)) {
            self.record_event(
                event_kind!("backup.problem_ended"),
                uuid,
                store,
                text!["the problem \"", kind, "\" has ended"],
            );
        }
        Ok(applied())
    }
}
