//! Applies a host's report of the end of a backup job.

use drover_proto::backups::ZEROED_RANGES_MAX;
use drover_proto::v1::backup_job::Work;
use drover_proto::v1::{
    BackupConsistency, BackupJobResult, BackupTask, BackupUsage, CommandResponse, FreezePolicy,
    MaintainBackups, Reason, ReportBackupJob, TakeBackup, VmBackup,
};
use drover_proto::{ApiError, Code, text};

use crate::apply::{Applied, Tx, applied, bounded};
use crate::backups::health::{has_losses, knows_options};
use crate::backups::saved::{checked_backup, is_backup_id};
use crate::backups::settings::store_fault;
use crate::event_kind;
use crate::levels::BACKUP_HEALTH;
use crate::limits::BACKUP_HOSTS_TRIED_MAX;
use crate::state::backups::{TaskBy, job_id, work_of};

/// Failed attempts whose hosts a task remembers: two rounds, in which each host has two attempts.
const FAILED_HOSTS_MAX: usize = 4 * BACKUP_HOSTS_TRIED_MAX;
const NOT_FROZEN: &str = "the guest's file systems were not frozen, unlike for earlier backups; check qemu-guest-agent in the guest";

/// The note for a pruning that has left more unused data than the tenth that it tolerates.
fn unfreed_space(usage: BackupUsage) -> Option<ApiError> {
    (usage.unused_bytes > usage.stored_bytes / 10).then(|| {
        let message = format!(
            "{} MiB of unused data are not freed yet; make room if the store is full, and run `ctl backup prune`",
            usage.unused_bytes.div_ceil(1 << 20)
        );
        ApiError::new(Code::BackupInterrupted, message)
    })
}

impl Tx<'_> {
    /// A worker's error, bounded. Codes that older controllers do not know become `internal`, as they do there.
    pub(super) fn worker_failure(&self, why: &Reason) -> Reason {
        let mut why = bounded(why);
        let is_newer = matches!(
            Code::parse(&why.code),
            Some(
                Code::StoreUnsuitable
                    | Code::BackupProtected
                    | Code::BackupDegraded
                    | Code::BackupStale
                    | Code::RangeZeroed
            )
        );
        if is_newer && self.state.feature_level < BACKUP_HEALTH {
            Code::Internal.as_str().clone_into(&mut why.code);
        }
        why
    }

    pub(crate) fn report_backup_job(&mut self, report: &ReportBackupJob) -> Applied {
        let mut tasks = self.state.backups.tasks.find(TaskBy::Host, &report.host);
        let Some(task) = tasks.find(|task| job_id(task) == report.job).cloned() else {
            return Ok(CommandResponse::default());
        };
        let result = report.result.clone().unwrap_or_default();
        match (&report.failure, work_of(&task).clone()) {
            (Some(why), _) => self.end_failed_job(task, why, false),
            (None, Work::Take(take)) => self.end_backup_job(task, &take, &result),
            (None, Work::Maintain(work)) => self.end_maintenance_job(task, &work, &result),
            (None, Work::Read(read)) => self.end_reading_job(task, &read.backup, result),
        }
        Ok(applied())
    }

    fn end_failed_job(&mut self, mut task: BackupTask, why: &Reason, has_health: bool) {
        let why = self.worker_failure(why);
        self.note_damage(&task, &why, has_health);
        if task.filled {
            return self.skip_image_host(task);
        }
        let fault = store_fault(&task.store, ApiError::reported(&why.code, &why));
        if fault.code != Code::RepositoryLocked {
            task.failed_hosts.push(task.host.clone());
        }
        if task.failed_hosts.len() > FAILED_HOSTS_MAX {
            task.failed_hosts.remove(0);
        }
        self.fail_attempt(task, &fault);
    }

    fn end_backup_job(&mut self, task: BackupTask, take: &TakeBackup, result: &BackupJobResult) {
        let mut backup =
            match checked_backup(result.backup.clone().unwrap_or_default(), &task.store, &task.uuid) {
                Ok(backup) => backup,
                Err(fault) => return self.fail_attempt(task, &fault),
            };
        if self.state.feature_level >= BACKUP_HEALTH {
            if self.has_lost_freeze(&task, take, &backup) {
                backup.warnings = vec![ApiError::new(Code::BackupDegraded, NOT_FROZEN).to_reason()];
            }
            self.note_backup_history(&task, &backup, result);
        }
        self.note_backup(&task, take, backup, result);
        self.state.backups.tasks.remove(&task.number);
    }

    /// Whether a policy's freeze has stopped working on a host whose older agent does not report that.
    fn has_lost_freeze(&self, task: &BackupTask, take: &TakeBackup, backup: &VmBackup) -> bool {
        let record = self.state.backups.record(&task.uuid, &task.store);
        let has_worked = |last: &VmBackup| {
            last.consistency() == BackupConsistency::Quiesced
                || last.warnings.iter().any(|why| why.message == NOT_FROZEN)
        };
        task.scheduled
            && take.freeze() != FreezePolicy::Never
            && backup.consistency() == BackupConsistency::CrashConsistent
            && record
                .and_then(|record| record.last_good.as_ref())
                .is_some_and(has_worked)
            && self
                .state
                .host(&task.host)
                .is_some_and(|host| !knows_options(self.state, host))
    }

    fn end_maintenance_job(&mut self, task: BackupTask, work: &MaintainBackups, result: &BackupJobResult) {
        let has_health = work.health.is_some() && result.health.is_some();
        if has_health && let Some(why) = self.note_health(&task, work, result) {
            return self.end_failed_job(task, &why, true);
        }
        let newest = Some(result.newest_backup.as_str()).filter(|id| is_backup_id(id));
        // Verification must fail if the store has lost the repository.
        if work.verify_parts > 0 && newest.is_none() {
            let message = format!("backup store {} has no backup of the VM to verify", task.store);
            return self.fail_attempt(task, &ApiError::new(Code::BackupNotFound, message));
        }
        let record = self.state.backups.record(&task.uuid, &task.store);
        // An older worker does not know of these, and must not call the backups intact.
        if work.verify_parts > 0 && record.is_some_and(has_losses) {
            let message = "an earlier job has found damaged or missing backups; see `ctl backup status`";
            return self.fail_attempt(task, &ApiError::new(Code::BackupDamaged, message));
        }
        let last_good = record.and_then(|record| record.last_good.as_ref());
        let is_partial = self.state.feature_level >= BACKUP_HEALTH
            && work.verify_parts > 0
            && !has_health
            && last_good.is_some_and(|last| last.generation > 1);
        if is_partial {
            let message = format!(
                "{} has verified only the newest generation; upgrade its agent and drover-backup to verify the older ones",
                task.host
            );
            self.add_task_note(&task, &ApiError::new(Code::BackupUnsupported, message));
        }
        let usage = result.health.as_ref().and_then(|health| health.usage);
        if let Some(note) = usage
            .filter(|_| has_health && task.prunes)
            .and_then(unfreed_space)
        {
            self.add_task_note(&task, &note);
        }
        self.note_maintenance(&task, work, newest.unwrap_or_default(), is_partial);
        for id in &work.protect {
            self.task_event(
                event_kind!("backup.protected"),
                &task,
                text!["backup ", id, " is protected"],
            );
        }
        for id in &work.unprotect {
            self.task_event(
                event_kind!("backup.unprotected"),
                &task,
                text!["backup ", id, " is no longer protected"],
            );
        }
        if !work.expire_through.is_empty() && result.deleted > 0 {
            let message = format!(
                "the deleted VM's backups have expired ({} deleted)",
                result.deleted
            );
            self.task_event(event_kind!("backup.expired"), &task, message.into());
        }
        self.state.backups.tasks.remove(&task.number);
    }

    fn end_reading_job(&mut self, mut task: BackupTask, backup: &str, result: BackupJobResult) {
        if !task.filled {
            // The job's host may not have reported its new images yet.
            let is_left_out =
                |host: &str| host != task.host && task.image_hosts.iter().all(|name| name != host);
            self.note_missing_images(&task, is_left_out);
            if self.state.feature_level >= BACKUP_HEALTH && result.zeroed_bytes > 0 {
                (task.zeroed, task.zeroed_bytes) = (result.zeroed, result.zeroed_bytes);
                task.zeroed.truncate(ZEROED_RANGES_MAX);
                let message = format!("{} bytes of backup {backup} were unreadable", task.zeroed_bytes);
                self.note_damage(
                    &task,
                    &ApiError::new(Code::BackupDamaged, message).to_reason(),
                    false,
                );
            }
        }
        task.filled = true;
        self.pass_to_next_image_host(task);
    }
}
