//! Chooses the host for a backup task, and decides when an attempt is no longer valid.
//!
//! ```text
//!   waiting ── its turn, and a host ──> running ── done ──> removed, or filled until its operation commits
//!      ^                                   │
//!      └───── interrupted: after a delay ──┴── any other failure, or the last attempt ──> failed
//! ```
//!
//! After a restore has filled its volumes, it makes one more attempt on each of its `image_hosts`. These may fail.
//!
//! A backup does not lock its VM. Any change that could invalidate the backup ends its attempt in the same log entry.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use drover_proto::v1::backup_job::Work;
use drover_proto::v1::{BackupJob, BackupRecord, BackupTask, Host, TakeBackup, Vm, VmState, Volume};
use drover_proto::{ApiError, Code, text};

use crate::backups::health::{can_survey, has_expired, knows_options, may_have_protected};
use crate::backups::settings::{repository_access, store_access};
use crate::conflicts::{Intent, check_free, check_not_being_copied};
use crate::dependents::snapshot_reads;
use crate::hosts::cluster_shutdown::check_not_shut_down;
use crate::hosts::{has_pool, host_name};
use crate::levels::{ALL_CONFLICTS, BACKUP_HEALTH};
use crate::limits::{BACKUP_HOSTS_TRIED_MAX, HOST_BACKUP_JOBS_MAX};
use crate::reasons::vm_name;
use crate::state::backups::{TaskBy, is_read, policy_of, restored_images, staged, store_of, work_of};
use crate::state::digest::digest;
use crate::state::{State, epoch_of, host_of, occupies, spec_of};
use crate::storage::images::image_on;
use crate::storage::snapshots::is_unchanged;
use crate::storage::volumes::check_pool_of;
use crate::vms::checks::wrong_vm_state;
use crate::vms::uuid::uuid_of;

pub(crate) fn supports_backups(host: &Host) -> bool {
    host.spec.as_ref().is_some_and(|spec| spec.supports_backups)
}

/// Whether a refusal of [`host_for`] only means that other tasks come first.
pub(crate) fn is_queued(fault: &ApiError) -> bool {
    fault.code == Code::OperationConflict
}

/// Whether an error from [`host_for`] is permanent, so that retrying is useless.
pub(crate) fn is_fatal(fault: &ApiError) -> bool {
    matches!(
        fault.code,
        Code::BackupUnsupported | Code::VolumeNotFound | Code::Cancelled
    )
}

/// Whether an error from [`host_for`] is transient: caused by other work that will eventually finish.
pub(crate) fn is_passing(fault: &ApiError) -> bool {
    is_queued(fault)
        || matches!(
            fault.code,
            Code::MigrationActive | Code::SnapshotActive | Code::VolumeMoving
        )
}

/// Whether a job's failure will repeat on its host, but may not on another one.
fn is_host_fault(code: Code) -> bool {
    matches!(
        code,
        Code::BackupUnsupported | Code::StoreRefused | Code::DiskUnusable | Code::Internal
    )
}

/// Whether the host may try the task: it has tried before, or the limit of hosts has not been reached.
fn may_try(task: &BackupTask, host: &Host) -> bool {
    let tried: BTreeSet<&str> = task.failed_hosts.iter().map(String::as_str).collect();
    tried.len() < BACKUP_HOSTS_TRIED_MAX || tried.contains(host_name(host))
}

fn failures_on(task: &BackupTask, host: &Host) -> usize {
    task.failed_hosts
        .iter()
        .filter(|name| *name == host_name(host))
        .count()
}

/// Ranks a host by its failures at the task. It gets two attempts in a row, or one if the error is host-specific.
fn standing(task: &BackupTask, host: &Host) -> (bool, Reverse<usize>) {
    let last = task.interruption.as_ref().and_then(|why| Code::parse(&why.code));
    let in_a_row = if last.is_some_and(is_host_fault) { 1 } else { 2 };
    (may_try(task, host), Reverse(failures_on(task, host) / in_a_row))
}

/// Whether a restore or maintenance that has failed with `code` may succeed on a host that has not tried it.
pub(crate) fn may_succeed_elsewhere(state: &State, task: &BackupTask, code: Code) -> bool {
    let is_next =
        |host: &Host| can_work(state, task, host) && failures_on(task, host) == 0 && may_try(task, host);
    is_host_fault(code) && !matches!(work_of(task), Work::Take(_)) && state.hosts().any(is_next)
}

/// The hosts that receive a restored kernel or initrd that no host has. All can already read the VM's disks.
pub(crate) fn image_hosts(state: &State, task: &BackupTask) -> Vec<String> {
    let is_new = |image: &str| state.hosts().all(|host| image_on(host, image).is_none());
    let has_new = restored_images(task).into_iter().any(is_new);
    let hosts = state.hosts().filter(|host| has_new && can_fill(task, host));
    hosts.map(|host| host_name(host).to_owned()).collect()
}

fn host_for_images<'a>(state: &'a State, task: &BackupTask) -> Result<&'a str, ApiError> {
    let images = restored_images(task);
    let is_due = |host: &&Host| {
        can_work(state, task, host) && images.iter().any(|image| image_on(host, image).is_none())
    };
    let hosts = task.image_hosts.iter().filter_map(|name| state.host(name));
    let mut hosts = hosts.filter(is_due).peekable();
    if hosts.peek().is_none() {
        return Err(ApiError::new(
            Code::Cancelled,
            "no further host can get the images",
        ));
    }
    check_turn(state, task)?;
    choose(state, task, hosts, |_| true)
}

/// An agent runs one restic at a time, to bound its memory. A second job would only keep backups and restores waiting.
fn check_not_maintaining(state: &State, host: &str) -> Result<(), ApiError> {
    let mut tasks = state.backups.tasks.find(TaskBy::Host, host);
    if tasks.any(|task| matches!(work_of(task), Work::Maintain(_))) {
        return Err(queued(format!("{host} maintains another repository")));
    }
    Ok(())
}

fn queued(message: String) -> ApiError {
    ApiError::new(Code::OperationConflict, message)
}

/// Whether a host takes a backup of the VM now.
pub(crate) fn is_being_backed_up(state: &State, vm: &Vm) -> bool {
    let is_taking = |task: &BackupTask| !task.host.is_empty() && matches!(work_of(task), Work::Take(_));
    !state.backups.tasks.is_empty() && state.backups.tasks.find(TaskBy::Vm, uuid_of(vm)).any(is_taking)
}

/// Whether the task runs while the cluster is shut down: a user's cold backup, or a user's maintenance.
fn runs_in_shutdown(state: &State, task: &BackupTask) -> bool {
    state.feature_level >= BACKUP_HEALTH
        && !task.scheduled
        && match work_of(task) {
            Work::Take(_) => state.vm_with_uuid(&task.uuid).is_some_and(|vm| !occupies(vm)),
            Work::Read(_) => false,
            Work::Maintain(_) => true,
        }
}

/// The option of the task that an older agent would ignore, if any.
fn needed_option(state: &State, task: &BackupTask) -> Option<&'static str> {
    if state.feature_level < BACKUP_HEALTH {
        return None;
    }
    let store = state.backups.store(&task.store)?;
    let (option, follows_from_state) = match work_of(task) {
        _ if store.read_only() => ("read-only stores", true),
        Work::Read(_) => ("`--allow-damage`", false),
        _ if store.total_bandwidth_kib_s() > 0 => ("a store's total bandwidth", true),
        Work::Take(_) => {
            let vm = state.vm_with_uuid(&task.uuid);
            (
                "excluded volumes",
                vm.is_some_and(|vm| !state.excluded_volumes(vm).is_empty()),
            )
        }
        Work::Maintain(work) if work.prune => ("`ctl backup prune`", true),
        Work::Maintain(work) if !work.expire_through.is_empty() => ("the expiry of backups", true),
        // An older worker does not ask whether the bucket has Object Lock, and may overwrite its files.
        Work::Maintain(_) if store.object_lock_days > 0 && can_survey(state) => ("testing Object Lock", true),
        Work::Maintain(_) => {
            let record = state.backups.record(&task.uuid, &task.store);
            (
                "protected backups",
                task.prunes && record.is_some_and(may_have_protected),
            )
        }
    };
    (follows_from_state || work_of(task).needs_options(store)).then_some(option)
}

/// Whether the task is a scheduled pruning of a repository that a restore needs.
pub(crate) fn yields_to_restore(state: &State, task: &BackupTask) -> bool {
    let needs_it =
        |other: &BackupTask| is_read(other) && other.uuid == task.uuid && other.store == task.store;
    state.feature_level >= BACKUP_HEALTH
        && task.scheduled
        && task.prunes
        && state.backups.tasks.find(TaskBy::Vm, &task.uuid).any(needs_it)
}

/// Whether the task is a restore, which scheduled work never delays.
pub(crate) fn is_urgent(state: &State, task: &BackupTask) -> bool {
    state.feature_level >= BACKUP_HEALTH && is_read(task)
}

/// The number of running jobs that users have requested.
fn requested_jobs(state: &State, by: TaskBy, name: &str) -> usize {
    state
        .backups
        .tasks
        .find(by, name)
        .filter(|task| !task.scheduled)
        .count()
}

/// The host that can begin an attempt now.
pub(crate) fn host_for<'a>(state: &'a State, task: &BackupTask) -> Result<&'a str, ApiError> {
    check_possible(state, task)?;
    if !runs_in_shutdown(state, task) {
        check_not_shut_down(state)?;
    }
    if task.filled {
        return host_for_images(state, task);
    }
    check_turn(state, task)?;
    let record = state.backups.record(&task.uuid, &task.store);
    let has_pruned = |host: &Host| record.is_some_and(|record| record.last_pruner == host_name(host));
    // A job reveals the repository's password, so it goes to a host that has the VM's data anyway, if one is up.
    let vm = state.vm_with_uuid(&task.uuid);
    let volumes = vm.map(|vm| volumes_of(state, vm)).unwrap_or_default();
    let closeness = |host: &Host| {
        let runs_it = vm.is_some_and(|vm| occupies(vm) && host_of(vm) == host_name(host));
        let reached = volumes.iter().filter(|volume| has_pool(host, &volume.pool));
        (runs_it, reached.count())
    };
    let host = match work_of(task) {
        Work::Take(_) => host_for_backup(state, task, existing_vm(state, &task.uuid)?),
        Work::Read(_) => choose(
            state,
            task,
            state.hosts().filter(|host| can_fill(task, host)),
            |host| (standing(task, host), knows_options(state, host), closeness(host)),
        ),
        Work::Maintain(_) => choose(state, task, state.hosts(), |host| {
            // A stable hash breaks ties, so the same host is chosen every day.
            let turn = digest(format!("{}/{}", host_name(host), task.uuid).as_bytes());
            // A host without restic can still renew Object Lock.
            let has_restic = host.spec.as_ref().is_some_and(|spec| !spec.lacks_restic);
            let mut failed = record.into_iter().flat_map(|record| &record.failed_hosts);
            let has_failed = failed.any(|name| name == host_name(host));
            let fitness = (
                standing(task, host),
                has_restic,
                has_pruned(host),
                knows_options(state, host),
                !has_failed,
            );
            let last = task.interruption.as_ref().and_then(|why| Code::parse(&why.code));
            let can_unlock = last == Some(Code::RepositoryLocked) && has_pruned(host);
            (can_unlock, fitness, closeness(host), host.cordon.is_none(), turn)
        })
        .and_then(|host| check_not_maintaining(state, host).map(|()| host)),
    }?;
    let pruner = record.map_or("", |record| record.pruning_host.as_str());
    if pruner.is_empty() || is_read(task) {
        return Ok(host);
    }
    let message = format!(
        "{pruner} was lost while it pruned the VM's repository; wait until it returns, or power it off and confirm that: ctl host confirm-off {pruner}"
    );
    Err(ApiError::new(Code::RepositoryLocked, message))
}

/// Whether the concurrency limits of the store, and of the policy if any, allow another job.
pub(crate) fn has_room(state: &State, store: &str, policy: &str) -> bool {
    let backups = &state.backups;
    let is_below = |by, name: &str, limit: u32| limit == 0 || backups.count(by, name) < limit as usize;
    let of_store = backups
        .stores
        .get(store)
        .map_or(0, |stored| store_of(stored).concurrency);
    let of_policy = backups
        .policies
        .get(policy)
        .map_or(0, |stored| policy_of(stored).concurrency);
    is_below(TaskBy::Store, store, of_store) && is_below(TaskBy::Policy, policy, of_policy)
}

fn check_turn(state: &State, task: &BackupTask) -> Result<(), ApiError> {
    let is_take = |task: &BackupTask| matches!(work_of(task), Work::Take(_));
    let excludes = |other: &&BackupTask| {
        let in_repository = match is_read(task) || is_read(other) {
            true => task.prunes || other.prunes,
            false => true,
        };
        // A VMM serves one backup at a time, whatever its store is.
        let collides = other.store == task.store && in_repository || is_take(task) && is_take(other);
        !other.host.is_empty() && other.uuid == task.uuid && collides
    };
    if let Some(other) = state.backups.tasks.find(TaskBy::Vm, &task.uuid).find(excludes) {
        return Err(queued(format!(
            "operation o{} works on the VM's backups",
            other.number
        )));
    }
    if yields_to_restore(state, task) {
        return Err(queued("a restore needs the VM's backups".to_owned()));
    }
    let limit = state
        .backups
        .store(&task.store)
        .map_or(0, |store| store.concurrency as usize);
    if has_room(state, &task.store, &task.policy)
        || is_urgent(state, task) && requested_jobs(state, TaskBy::Store, &task.store) < limit
    {
        return Ok(());
    }
    Err(queued(format!(
        "backup store {}, or the policy, has as many jobs as its concurrency allows",
        task.store
    )))
}

fn can_fill(task: &BackupTask, host: &Host) -> bool {
    staged(task)
        .iter()
        .all(|(_, volume)| has_pool(host, &volume.pool))
}

fn can_work(state: &State, task: &BackupTask, host: &Host) -> bool {
    host.is_reachable()
        && supports_backups(host)
        && can_fill(task, host)
        && (knows_options(state, host) || needed_option(state, task).is_none())
}

/// The volumes that the VM's backups include.
fn volumes_of<'a>(state: &'a State, vm: &Vm) -> Vec<&'a Volume> {
    let disks = spec_of(vm).disks.iter();
    let volumes = disks.filter_map(|disk| state.volume(&disk.volume));
    volumes.filter(|volume| !volume.backup_excluded).collect()
}

fn host_for_backup<'a>(state: &'a State, task: &BackupTask, vm: &Vm) -> Result<&'a str, ApiError> {
    check_readable(state, vm)?;
    if occupies(vm) {
        return choose(state, task, state.host(host_of(vm)).into_iter(), |_| true);
    }
    let (spec, volumes) = (spec_of(vm), volumes_of(state, vm));
    let reaches = |host: &&Host| {
        let mut placed = volumes.iter().filter(|volume| !volume.unplaced);
        placed.all(|volume| check_pool_of(volume, host).is_ok())
    };
    let has_images = |host: &Host| {
        let mut images = [&spec.kernel, &spec.initrd].into_iter();
        images.all(|name| name.is_empty() || image_on(host, name).is_some())
    };
    choose(state, task, state.hosts().filter(reaches), has_images)
}

/// Chooses the least busy of the `hosts` that are up and have the highest `preference`.
fn choose<'a, P: Ord>(
    state: &State,
    task: &BackupTask,
    hosts: impl Iterator<Item = &'a Host>,
    preference: impl Fn(&Host) -> P,
) -> Result<&'a str, ApiError> {
    let mut hosts: Vec<&Host> = hosts.collect();
    let Some(first) = hosts.first().copied().map(host_name) else {
        let message = "no host has all pools of the disks; see `ctl pool list`";
        return Err(ApiError::new(Code::PoolNotFound, message));
    };
    hosts.retain(|host| supports_backups(host));
    let Some(mut able) = hosts.first().copied().map(host_name) else {
        let message = format!(
            "{first} does not support backups, and no other host can do this; upgrade its agent, and install drover-backup there"
        );
        return Err(ApiError::new(Code::BackupUnsupported, message));
    };
    if let Some(option) = needed_option(state, task) {
        hosts.retain(|host| knows_options(state, host));
        let Some(newer) = hosts.first().copied().map(host_name) else {
            let message =
                format!("{able} does not support {option}, and no other host can do this; upgrade its agent");
            return Err(ApiError::new(Code::BackupUnsupported, message));
        };
        able = newer;
    }
    hosts.retain(|host| host.is_reachable());
    if let Some(highest) = hosts.iter().map(|host| preference(host)).max() {
        hosts.retain(|host| preference(host) == highest);
    }
    let jobs = |host: &Host| match is_urgent(state, task) {
        true => requested_jobs(state, TaskBy::Host, host_name(host)),
        false => state.backups.count(TaskBy::Host, host_name(host)),
    };
    let rank = |host: &&Host| {
        (
            jobs(host) >= HOST_BACKUP_JOBS_MAX,
            host.cordon.is_some(),
            jobs(host),
        )
    };
    match hosts.into_iter().min_by_key(rank) {
        Some(host) if jobs(host) < HOST_BACKUP_JOBS_MAX => Ok(host_name(host)),
        Some(host) => Err(queued(format!(
            "{} has {HOST_BACKUP_JOBS_MAX} backup jobs, the maximum",
            host_name(host)
        ))),
        None => {
            let message = format!("{able} is down or unreachable, and no other host can do this");
            Err(ApiError::new(Code::HostDown, message))
        }
    }
}

fn existing_vm<'a>(state: &'a State, uuid: &str) -> Result<&'a Vm, ApiError> {
    let vm = state.vm_with_uuid(uuid).filter(|vm| !vm.deleting);
    vm.ok_or_else(|| ApiError::new(Code::Cancelled, "the VM was deleted"))
}

/// Whether all disks of the VM can be read at one instant now.
fn check_readable(state: &State, vm: &Vm) -> Result<(), ApiError> {
    check_free(Intent::BackUp, "vm", vm)?;
    let name = &spec_of(vm).name;
    if let Some(lost) = vm.lost_volumes.first() {
        // Otherwise retention would replace the backups that still contain the lost disk.
        let message = format!("{name} has lost its volume {lost}: restore the VM, or detach that volume");
        return Err(ApiError::new(Code::VolumeNotFound, message).field("vm"));
    }
    match vm.state() {
        VmState::Running | VmState::Paused => Ok(()),
        _ if occupies(vm) => Err(wrong_vm_state(
            name,
            vm,
            "a backup needs a running or a stopped VM",
        )),
        _ => volumes_of(state, vm).into_iter().try_for_each(|volume| {
            check_free(Intent::UseVolume, "vm", volume)?;
            check_not_being_copied(state, "vm", volume)
        }),
    }
}

fn is_same(state: &State, then: &Volume) -> bool {
    let now = state.volume(&then.name);
    now.is_some_and(|now| is_unchanged(now, then) && now.pool == then.pool && now.moving.is_none())
}

/// Fails if the store's settings, or the return of a deleted VM, no longer allow the task.
fn check_still_allowed(state: &State, task: &BackupTask) -> Result<(), ApiError> {
    let writes = match work_of(task) {
        Work::Take(_) => true,
        Work::Read(_) => false,
        Work::Maintain(work) => {
            let is_due = |record: &BackupRecord| has_expired(state, record, work.time_ms);
            if !work.expire_through.is_empty()
                && !state.backups.record(&task.uuid, &task.store).is_some_and(is_due)
            {
                return Err(ApiError::new(Code::Cancelled, "the backups no longer expire"));
            }
            task.prunes || !work.protect.is_empty() || !work.unprotect.is_empty()
        }
    };
    if writes
        && state
            .backups
            .store(&task.store)
            .is_some_and(|store| store.read_only())
    {
        let message = format!("backup store {} was made read-only", task.store);
        return Err(ApiError::new(Code::Cancelled, message));
    }
    Ok(())
}

/// Whether a restore may replace the content of a read-only disk: an earlier restore has created it for this VM alone.
pub(crate) fn is_private_copy(state: &State, volume: &Volume) -> bool {
    !volume.origin_uuid.is_empty()
        && state.vms_with_volume(&volume.name).nth(1).is_none()
        && !state
            .snapshots()
            .any(|snapshot| snapshot_reads(state, snapshot, &volume.name))
}

/// Fails if no attempt can succeed any more.
pub(crate) fn check_possible(state: &State, task: &BackupTask) -> Result<(), ApiError> {
    if matches!(work_of(task), Work::Take(_)) {
        existing_vm(state, &task.uuid)?;
    }
    check_still_allowed(state, task)?;
    if task.target.is_empty() {
        return Ok(());
    }
    let vm = existing_vm(state, &task.target)?;
    if task.restored_vm.is_empty() {
        return Ok(());
    }
    if occupies(vm) {
        let message = text![
            vm_name(vm),
            " was started during the restore; stop it, and try again"
        ];
        return Err(ApiError::typed(Code::VmState, message));
    }
    check_free(Intent::SnapshotStopped, "vm", vm)?;
    let is_lost = |then: &&Volume| vm.lost_volumes.contains(&then.name);
    if state.feature_level >= ALL_CONFLICTS
        && let Some(Volume { name, .. }) = task.replaced.iter().find(is_lost)
    {
        let message = format!("volume {name} was abandoned with its host; restore the backup again");
        return Err(ApiError::new(Code::VolumeChanged, message));
    }
    let is_ready = |then: &&Volume| {
        let mut disks = spec_of(vm).disks.iter();
        let now = state.volume(&then.name);
        let is_own_copy = now.is_some_and(|now| is_private_copy(state, now) && !now.protected);
        let is_own = disks.any(|disk| disk.volume == then.name && (!disk.read_only || is_own_copy));
        let grows = now.is_some_and(|now| now.growth.is_some());
        is_own && !grows && is_same(state, then)
    };
    let Some(changed) = task.replaced.iter().find(|then| !is_ready(then)) else {
        return Ok(());
    };
    let message = format!(
        "volume {} was detached, moved or resized, so the restore cannot replace it; try again when that is complete",
        changed.name
    );
    Err(ApiError::new(Code::VolumeChanged, message))
}

/// Fails if the running attempt cannot continue, or if its result could be wrong.
pub(crate) fn check_attempt(state: &State, task: &BackupTask) -> Result<(), ApiError> {
    if !state
        .host(&task.host)
        .is_some_and(|host| can_work(state, task, host))
    {
        let message = format!(
            "{} is down or unreachable, or has lost a pool or drover-backup",
            task.host
        );
        return Err(ApiError::new(Code::HostDown, message));
    }
    match work_of(task) {
        Work::Take(take) => check_instant(state, existing_vm(state, &task.uuid)?, take),
        Work::Read(_) | Work::Maintain(_) => Ok(()),
    }
}

fn check_instant(state: &State, vm: &Vm, take: &TakeBackup) -> Result<(), ApiError> {
    check_readable(state, vm)?;
    let then = take.vm.as_ref().and_then(|then| then.spec.as_ref());
    let has_same_devices = then.is_some_and(|then| then.devices_revision == spec_of(vm).devices_revision);
    let message = match take.epoch {
        0 if take.volumes.iter().all(|then| is_same(state, then)) => return Ok(()),
        0 => "the VM was started, or one of its volumes was changed",
        epoch if !occupies(vm) || epoch_of(vm) != epoch => "the VM's run has ended",
        _ if !has_same_devices => "a device of the VM was attached or detached",
        _ => return Ok(()),
    };
    Err(ApiError::new(Code::VolumeChanged, message))
}

/// The job of a running attempt, with the secrets of this one repository.
pub(crate) fn job_of(state: &State, task: &BackupTask) -> Option<BackupJob> {
    let stored = state.backups.stores.get(&task.store)?;
    let mut access = store_access(stored);
    let policy = state.backups.policies.get(&task.policy).map(policy_of);
    let limits = [
        access.bandwidth_mib_s,
        policy.map_or(0, |policy| policy.bandwidth_mib_s),
    ];
    access.bandwidth_mib_s = limits.into_iter().filter(|limit| *limit > 0).min().unwrap_or(0);
    if is_read(task)
        && let Some(store) = &mut access.store
    {
        store.total_bandwidth_kib_s = None;
    }
    let mut job = task.job.clone()?;
    if task.filled
        && let Some(Work::Read(read)) = &mut job.work
    {
        read.disks.retain(|disk| disk.volume.is_none());
    }
    Some(BackupJob {
        store: Some(access),
        repository: Some(repository_access(stored, format!("vms/{}", task.uuid))),
        ..job
    })
}

/// A task that waits for its first attempt. Its number is that of the next operation.
pub(crate) fn new_task(state: &State, store: &str, uuid: &str, work: Work) -> BackupTask {
    BackupTask {
        number: state.last_operation + 1,
        store: store.to_owned(),
        uuid: uuid.to_owned(),
        job: Some(BackupJob {
            work: Some(work),
            ..BackupJob::default()
        }),
        ..BackupTask::default()
    }
}
