//! Scheduled backup work. A policy run is one log entry. Its VMs stay due until their backups begin, without a queue.

use drover_proto::v1::backup_job::Work;
use drover_proto::v1::{
    BackupPolicy, BackupRecord, BackupRetention, BackupTask, MaintainBackups, PolicyRetention,
    ScheduleBackup, StoredBackupPolicy, TakeBackup, Vm,
};

use crate::backups::catalog::selects;
use crate::backups::tasks::{has_room, host_for, is_queued, new_task};
use crate::limits::SCHEDULED_BACKUP_TASKS_MAX;
use crate::state::State;
use crate::state::backups::{TaskBy, is_read, policy_of, store_of};
use crate::vms::uuid::uuid_of;

const DAY_MS: u64 = 24 * 3_600_000;

/// If a backup of the VM is due, the number of the last policy run that handled the VM (0 if none). Otherwise `None`.
pub(crate) fn due_since(state: &State, stored: &StoredBackupPolicy, vm: &Vm) -> Option<u64> {
    let policy = policy_of(stored);
    if policy.paused || !selects(policy, vm) {
        return None;
    }
    let record = state.backups.record(uuid_of(vm), &policy.store);
    let mut runs = record.into_iter().flat_map(|record| &record.runs);
    let served = runs.find(|served| served.policy == policy.name);
    // A VM that was created after the run waits for the next one.
    let is_known = served.is_some() || vm.created_ms <= policy.last_run_ms;
    let served = served.map_or(0, |served| served.run);
    (is_known && served < stored.run).then_some(served)
}

/// The store's policies that select the VM and are not paused. None for a deleted VM.
fn active_policies<'a>(state: &'a State, store: &str, uuid: &str) -> Vec<&'a BackupPolicy> {
    let all = state.vm_with_uuid(uuid).map(|vm| state.policies_for(store, vm));
    let policies = all.into_iter().flatten().map(policy_of);
    policies.filter(|policy| !policy.paused).collect()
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

/// If the daily repository check is due, the number of parts to split verification into. 0: only renew Object Lock.
pub(crate) fn daily_check(state: &State, record: &BackupRecord, now_ms: u64) -> Option<u32> {
    let lock_days = store_of(state.backups.stores.get(&record.store)?).object_lock_days;
    // Object Lock is renewed well before it expires.
    let interval_ms = if lock_days == 1 { DAY_MS / 3 } else { DAY_MS };
    // Use the absolute time difference, because the clock may have been set back.
    if record.last_good.is_none() || now_ms.abs_diff(record.checked_ms) < interval_ms {
        return None;
    }
    let policies = active_policies(state, &record.store, &record.uuid).into_iter();
    let days = policies.map(|policy| policy.verify_days).filter(|days| *days > 0);
    days.min().or((lock_days > 0).then_some(0))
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
    if others.any(|other| other.store == store && !is_read(other)) {
        return None;
    }
    let record = state.backups.record(uuid, store);
    let (work, prunes) = if asked.policy.is_empty() {
        maintenance(state, record?, now_ms)?
    } else {
        let stored = state.backups.policies.get(&asked.policy)?;
        let policy = Some(policy_of(stored)).filter(|policy| policy.store == store)?;
        due_since(state, stored, state.vm_with_uuid(uuid)?)?;
        let audited_ms = record.map_or(0, |record| record.audited_ms);
        let audit_ms = u64::from(policy.audit_days) * DAY_MS;
        let take = TakeBackup {
            freeze: policy.freeze,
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

/// The repository maintenance job that is due, if any, and whether the job prunes backups.
pub(crate) fn maintenance(state: &State, record: &BackupRecord, now_ms: u64) -> Option<(Work, bool)> {
    let check = daily_check(state, record, now_ms);
    // While pruning keeps failing, run the check as a separate job first, because a job reports only one result.
    let is_deferred = check.is_some() && is_pruning_failing(state, record);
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
