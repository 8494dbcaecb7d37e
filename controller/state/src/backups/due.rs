//! Scheduled backup work. A policy run is one log entry. Its VMs stay due until their backups begin, without a queue.

use drover_proto::v1::backup_job::Work;
use drover_proto::v1::{
    BackupPolicy, BackupRecord, BackupRetention, BackupTask, MaintainBackups, PolicyRetention,
    ScheduleBackup, StoredBackupPolicy, TakeBackup, Vm,
};

use crate::backups::catalog::selects;
use crate::backups::health::{DAY_MS, can_survey, has_expired, is_in_doubt, outcome};
use crate::backups::tasks::{has_room, host_for, is_queued, new_task, yields_to_restore};
use crate::limits::SCHEDULED_BACKUP_TASKS_MAX;
use crate::state::State;
use crate::state::backups::{TaskBy, is_read, policy_of, store_of};

/// If a backup of the VM is due, the number of the last policy run that handled the VM (0 if none). Otherwise `None`.
pub(crate) fn due_since(
    stored: &StoredBackupPolicy,
    vm: &Vm,
    record: Option<&BackupRecord>,
    now_ms: u64,
) -> Option<u64> {
    let policy = policy_of(stored);
    if policy.paused || !selects(policy, vm) {
        return None;
    }
    let mut runs = record.into_iter().flat_map(|record| &record.runs);
    let served = runs.find(|served| served.policy == policy.name);
    // A VM that was created after the run waits for the next one.
    let is_known = served.is_some() || vm.created_ms <= policy.last_run_ms;
    let served = served.map_or(0, |served| served.run);
    let last = record.and_then(|record| outcome(record, &policy.name));
    let is_retried = last.is_some_and(|last| (1..=now_ms).contains(&last.retry_ms));
    (is_known && served < stored.run || is_retried).then_some(served)
}

/// The store's policies that select the VM and are not paused. None for a deleted VM.
fn active_policies<'a>(state: &'a State, store: &str, uuid: &str) -> Vec<&'a BackupPolicy> {
    let all = state.vm_with_uuid(uuid).map(|vm| state.policies_selecting(vm));
    let policies = all.into_iter().flatten().map(policy_of);
    policies
        .filter(|policy| policy.store == store && !policy.paused)
        .collect()
}

/// The retention rules that now apply to the VM's backups. A policy without a rule keeps all of its backups.
pub(crate) fn retention(state: &State, store: &str, uuid: &str) -> Vec<PolicyRetention> {
    let settings = state.backups.stores.get(store).map(store_of);
    if settings.is_none_or(|settings| settings.append_only) {
        return Vec::new();
    }
    let policies = active_policies(state, store, uuid).into_iter();
    policies
        .filter(|policy| policy.keep.unwrap_or_default() != BackupRetention::default())
        .map(|policy| PolicyRetention {
            policy: policy.name.clone(),
            keep: policy.keep,
            time_zone: policy.time_zone.clone(),
        })
        .collect()
}

/// If the daily repository check is due, the number of parts to split verification into. 0: only survey the
/// backups and renew Object Lock. `surveys` is [`can_survey`], which is too slow to call for each record.
pub(crate) fn daily_check(state: &State, record: &BackupRecord, now_ms: u64, surveys: bool) -> Option<u32> {
    if surveys && record.needs_verification {
        return Some(1);
    }
    let lock_days = store_of(state.backups.stores.get(&record.store)?).object_lock_days;
    // Object Lock is renewed well before it expires.
    let interval_ms = if lock_days == 1 { DAY_MS / 3 } else { DAY_MS };
    // Use the absolute time difference, because the clock may have been set back.
    let has_passed = |since_ms: u64| now_ms.abs_diff(since_ms) >= interval_ms;
    let has_backups = record.last_good.is_some() || is_in_doubt(record);
    // Only a survey finds the newest and the protected ones among adopted backups.
    let is_unseen = surveys && record.adopted && record.checked_ms == 0;
    if !has_backups || !is_unseen && !has_passed(record.checked_ms) {
        return None;
    }
    if surveys && record.suspected_damage.is_some() {
        return Some(1);
    }
    if is_unseen {
        return Some(0);
    }
    let policies = active_policies(state, &record.store, &record.uuid).into_iter();
    let days = policies.map(|policy| policy.verify_days).filter(|days| *days > 0);
    // A new VM's first survey waits a day, because its backup has just examined the repository.
    let is_new = || {
        let vm = state.vm_with_uuid(&record.uuid);
        record.checked_ms == 0 && !has_passed(vm.map_or(record.deleted_ms, |vm| vm.created_ms))
    };
    days.min()
        .or_else(|| (lock_days > 0 || surveys && !is_new()).then_some(0))
}

/// The task for scheduled work, if the work is due and the concurrency limits allow it.
pub(crate) fn scheduled_task(state: &State, asked: &ScheduleBackup, now_ms: u64) -> Option<BackupTask> {
    let (uuid, store) = (asked.uuid.as_str(), asked.store.as_str());
    if !has_room(state, store, &asked.policy)
        || state.backups.count(TaskBy::Scheduled, "") >= SCHEDULED_BACKUP_TASKS_MAX
    {
        return None;
    }
    let mut others = state.backups.tasks.find(TaskBy::Vm, uuid);
    // A pruning that waits for a long restore must not hold up the VM's backups.
    let is_passed = |other: &BackupTask| !asked.policy.is_empty() && yields_to_restore(state, other);
    if others.any(|other| other.store == store && !is_read(other) && !is_passed(other)) {
        return None;
    }
    let record = state.backups.record(uuid, store);
    let (work, prunes) = if asked.policy.is_empty() {
        maintenance(state, record?, now_ms, can_survey(state))?
    } else {
        let stored = state.backups.policies.get(&asked.policy)?;
        let policy = Some(policy_of(stored)).filter(|policy| policy.store == store)?;
        due_since(stored, state.vm_with_uuid(uuid)?, record, now_ms)?;
        let audited_ms = record.map_or(0, |record| record.audited_ms);
        let audit_ms = u64::from(policy.audit_days) * DAY_MS;
        let take = TakeBackup {
            freeze: policy.freeze,
            // From `levels::BACKUP_HEALTH` on, each attempt chooses its audit anew.
            audit: audit_ms > 0 && audited_ms > 0 && now_ms.abs_diff(audited_ms) >= audit_ms,
            policy: policy.name.clone(),
            ..TakeBackup::default()
        };
        (Work::Take(take), false)
    };
    let task = BackupTask {
        policy: asked.policy.clone(),
        scheduled: true,
        prunes,
        ..new_task(state, store, uuid, work)
    };
    // Only a concurrency limit defers the task. On other errors, create the operation so that it reports the error.
    let must_queue = host_for(state, &task).is_err_and(|fault| is_queued(&fault));
    (!must_queue).then_some(task)
}

/// Whether the last pruning did not succeed, and a policy will retry it.
pub(crate) fn is_pruning_failing(state: &State, record: &BackupRecord) -> bool {
    !record.last_pruner.is_empty() && !retention(state, &record.store, &record.uuid).is_empty()
}

/// Whether a check that is due runs as a separate job before the pruning. A job reports only one result, and retention
/// must not count damaged backups.
pub(crate) fn checks_first(state: &State, record: &BackupRecord) -> bool {
    record.suspected_damage.is_some() || is_pruning_failing(state, record)
}

/// The repository maintenance job that is due, if any, and whether the job prunes backups.
pub(crate) fn maintenance(
    state: &State,
    record: &BackupRecord,
    now_ms: u64,
    surveys: bool,
) -> Option<(Work, bool)> {
    let check = daily_check(state, record, now_ms, surveys);
    if surveys
        && check == Some(0)
        && has_expired(state, record, now_ms)
        && let Some(last) = &record.last_good
    {
        let work = MaintainBackups {
            expire_through: last.id.clone(),
            time_ms: now_ms,
            ..MaintainBackups::default()
        };
        return Some((Work::Maintain(work), true));
    }
    let is_deferred = check.is_some() && checks_first(state, record);
    let prunes =
        record.needs_pruning && !is_deferred && !retention(state, &record.store, &record.uuid).is_empty();
    let verify_parts = check.unwrap_or(0);
    let work = MaintainBackups {
        verify_parts,
        verify_part: record
            .verified_parts
            .checked_rem(verify_parts)
            .map_or(0, |done| done + 1),
        ..MaintainBackups::default()
    };
    (prunes || check.is_some()).then_some((Work::Maintain(work), prunes))
}
