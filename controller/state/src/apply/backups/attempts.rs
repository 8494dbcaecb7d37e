//! Starts, interrupts and ends the attempts of backup tasks.

use std::collections::BTreeSet;

use drover_proto::firewall::POLICY_BYTES_MAX;
use drover_proto::v1::backup_job::Work;
use drover_proto::v1::{
    BackedUpVm, BackupTask, CommandResponse, EndBackupTask, ExcludedDisk, MaintainBackups, Reason,
    StartBackupTask, TakeBackup, Vm, Volume,
};
use drover_proto::{ApiError, Code, text};
use prost::Message;

use crate::apply::{Applied, Tx, applied, bounded};
use crate::backups::audits::{AUDIT_ATTEMPTS_MAX, choose_audit, skip_audit};
use crate::backups::due::retention;
use crate::backups::health::{expected_health, knows_options, may_have_protected};
use crate::backups::tasks::{
    check_attempt, check_possible, host_for, is_fatal, is_urgent, may_succeed_elsewhere,
};
use crate::event_kind;
use crate::fields::listed;
use crate::hosts::host_name;
use crate::levels::{BACKUP_HEALTH, COPY_RULES, KEPT_DATA, PENDING_DETACHES, SAVED_FIREWALLS};
use crate::limits::{
    BACKUP_ATTEMPTS_MAX, BACKUP_RETRY_MS, OPERATION_NOTES_MAX, RESTORE_EXCUSED_ATTEMPTS_MAX,
    RESTORE_RETRY_MS_MAX, SCHEDULED_BACKUP_ATTEMPTS_MAX, VOLUMES_MAX,
};
use crate::networks::forwards::forwards_to;
use crate::state::backups::{
    TaskBy, is_read, is_waiting, policy_of, restored_images, staged, work_mut, work_of,
};
use crate::state::{State, epoch_of, occupies, spec_of};
use crate::storage::images::image_on;
use crate::storage::stored_names::free_name;
use crate::vms::copy_notes;
use crate::vms::slots::assign_slots;
use crate::vms::uuid::uuid_of;

/// Records the VM's current configuration in the backup job. A disk counts until the guest has released it, because the
/// guest may go on writing to it. NICs that are being detached are omitted.
fn describe_vm(state: &State, vm: &Vm, take: &mut TakeBackup) {
    let mut spec = spec_of(vm).clone();
    spec.note.clear();
    assign_slots(&mut spec);
    if state.feature_level >= PENDING_DETACHES {
        spec.disks.iter_mut().for_each(|disk| disk.detach_revision = 0);
    }
    spec.disks.retain(|disk| disk.detach_revision == 0);
    let excluded = spec.disks.iter().filter_map(|disk| {
        let volume = state
            .volume(&disk.volume)
            .filter(|volume| volume.backup_excluded)?;
        Some(ExcludedDisk {
            slot: disk.slot,
            volume: volume.name.clone(),
            uuid: volume.uuid.clone(),
        })
    });
    let excluded: Vec<ExcludedDisk> = excluded.collect();
    spec.disks
        .retain(|disk| excluded.iter().all(|left_out| left_out.volume != disk.volume));
    spec.nics.retain(|nic| nic.detach_revision == 0 && !nic.unplugged);
    let volumes = spec.disks.iter().filter_map(|disk| state.volume(&disk.volume));
    take.volumes = volumes.cloned().collect();
    take.epoch = if occupies(vm) { epoch_of(vm) } else { 0 };
    let networks = spec.nics.iter().filter_map(|nic| state.network(&nic.network));
    let mut networks: Vec<_> = networks.cloned().collect();
    // Omit the forwards, which name other VMs, and the floating address, which belongs to this cluster's LAN.
    for network in &mut networks {
        network.clear_gateway_options();
        // The restoring cluster decides whether the network resolves names.
        network.resolves_names = false;
    }
    let mut firewall = state
        .firewall_of(&spec)
        .filter(|_| state.feature_level >= SAVED_FIREWALLS);
    // Larger rules fit into no restored policy, and could make the description too large to be restored.
    let firewall_rules_omitted = firewall
        .as_ref()
        .is_some_and(|all| all.encoded_len() > POLICY_BYTES_MAX);
    if let Some(all) = firewall.as_mut().filter(|_| firewall_rules_omitted) {
        for list in all.inbound.iter_mut().chain(&mut all.outbound) {
            list.rules.clear();
        }
    }
    let instance_name = Some(&vm.instance_name).filter(|name| !name.is_empty());
    take.vm = Some(BackedUpVm {
        volumes: take.volumes.clone(),
        networks,
        instance_name: instance_name.unwrap_or(&spec.name).clone(),
        instance_ms: Some(vm.instance_ms).filter(|ms| *ms > 0).unwrap_or(vm.created_ms),
        cluster_id: state.cluster_id.clone(),
        forwards: match state.feature_level >= COPY_RULES {
            true => forwards_to(state, &spec.name),
            false => Vec::new(),
        },
        excluded,
        firewall,
        firewall_rules_omitted,
        spec: Some(spec),
    });
}

/// Whether another attempt may succeed. After damage, a backup begins a new generation.
fn is_worth_retrying(state: &State, task: &BackupTask, code: Code) -> bool {
    match code {
        Code::BackupInterrupted | Code::StoreUnreachable | Code::RepositoryLocked => true,
        Code::BackupDamaged => matches!(work_of(task), Work::Take(_)),
        // A required freeze has failed.
        Code::SnapshotFailed => task.scheduled && state.feature_level >= BACKUP_HEALTH,
        _ => false,
    }
}

/// The backup tasks that this command's changes may affect.
fn touched_tasks(state: &State) -> BTreeSet<u64> {
    let tasks = &state.backups.tasks;
    let mut numbers: BTreeSet<u64> = tasks.changed_keys().copied().collect();
    let snapshots = state
        .snapshots
        .changed_keys()
        .filter_map(|number| state.snapshots.get(number));
    let vms = state
        .vms
        .changed_keys()
        .chain(snapshots.map(|snapshot| &snapshot.vm));
    let vms = vms.filter_map(|name| Some((TaskBy::Vm, uuid_of(state.vm(name)?))));
    let volumes = state
        .volumes
        .changed_keys()
        .map(|name| (TaskBy::Volume, name.as_str()));
    let hosts = state
        .hosts
        .changed_keys()
        .map(|name| (TaskBy::Host, name.as_str()));
    for (by, name) in vms.chain(volumes).chain(hosts) {
        numbers.extend(tasks.tagged(by, name).keys().map(|(_, number)| *number));
    }
    numbers
}

impl Tx<'_> {
    /// Stores a new task, and begins its first attempt if that is possible now.
    pub(super) fn add_task(&mut self, mut task: BackupTask) {
        self.try_attempt(&mut task);
        // The record keeps the labels if the VM is deleted before the task ends.
        if !is_read(&task) {
            self.record_mut(&task);
        }
        self.state.backups.tasks.insert(task.number, task);
    }

    pub(crate) fn start_backup_task(&mut self, start: &StartBackupTask) -> Applied {
        let Some(mut task) = self
            .state
            .backups
            .tasks
            .get(&start.task)
            .filter(|task| is_waiting(task) && task.attempts == start.attempts)
            .cloned()
        else {
            let message = format!("operation o{} does not wait for this attempt", start.task);
            return Err(ApiError::new(Code::Changed, message));
        };
        if let Some(fault) = self.try_attempt(&mut task) {
            return Err(fault);
        }
        self.state.backups.tasks.insert(task.number, task);
        Ok(applied())
    }

    /// Assigns a host, or fails the task if no host can ever run it. Otherwise only returns the reason for waiting.
    fn try_attempt(&mut self, task: &mut BackupTask) -> Option<ApiError> {
        match host_for(self.state, task).map(str::to_owned) {
            Ok(host) => self.begin_attempt(task, host),
            Err(fault) if is_fatal(&fault) && task.filled => {
                let left = std::mem::take(&mut task.image_hosts);
                self.note_missing_images(task, |host| left.iter().any(|name| name == host));
            }
            Err(fault) if is_fatal(&fault) => task.failure = Some(fault.to_reason()),
            Err(fault) => return Some(fault),
        }
        None
    }

    fn begin_attempt(&mut self, task: &mut BackupTask, host: String) {
        // An earlier attempt may have left a lock that only its host can remove.
        let record = self.state.backups.record(&task.uuid, &task.store);
        if task.prunes && record.is_none_or(|record| self.state.host(&record.last_pruner).is_none()) {
            self.record_mut(task).last_pruner.clone_from(&host);
        }
        let (state, now_ms) = (&*self.state, self.now_ms);
        (task.host, task.retry_ms) = (host, 0);
        task.attempts += 1;
        // The lineage keeps job ids unique across clusters, and when a restored cluster reuses task numbers.
        let (formed_ms, restores) = (state.lineage.formed_ms, state.lineage.restores);
        let id = format!("{formed_ms:x}-{restores:x}-{}-{}", task.number, task.attempts);
        task.job.get_or_insert_default().id = id;
        if task.filled {
            return;
        }
        let (uuid, store) = (task.uuid.clone(), task.store.clone());
        let (prunes, scheduled, attempts) = (task.prunes, task.scheduled, task.attempts);
        let has_health = state.feature_level >= BACKUP_HEALTH;
        let reads_slices = state
            .host(&task.host)
            .is_some_and(|host| knows_options(state, host));
        match work_mut(task) {
            Work::Take(take) => {
                take.time_ms = now_ms;
                if let Some(vm) = state.vm_with_uuid(&uuid) {
                    describe_vm(state, vm, take);
                }
                if has_health
                    && scheduled
                    && let Some(record) = state.backups.record(&uuid, &store)
                {
                    let policy = state.backups.policies.get(&take.policy).map(policy_of);
                    choose_audit(
                        take,
                        record,
                        policy.map_or(0, |policy| policy.audit_days),
                        reads_slices,
                    );
                    if attempts > AUDIT_ATTEMPTS_MAX {
                        skip_audit(take);
                    }
                }
            }
            Work::Maintain(work) => {
                work.time_ms = now_ms;
                if prunes && (scheduled || work.prune) {
                    work.retention = retention(state, &store, &uuid);
                }
                let record = state.backups.record(&uuid, &store);
                work.verified_backup = record
                    .map(|record| record.verified_backup.clone())
                    .unwrap_or_default();
                let last_good = record.and_then(|record| record.last_good.as_ref());
                work.last_good_backup = last_good.map(|last| last.id.clone()).unwrap_or_default();
                if has_health {
                    self.begin_survey(&uuid, &store, prunes, work);
                }
            }
            Work::Read(read) => {
                // Use new content ids: the host of an earlier attempt may still write to the old files.
                let content_id = self.new_content_id();
                for volume in read.disks.iter_mut().flat_map(|disk| &mut disk.volume) {
                    volume.content_id = content_id;
                }
                // Below `ID_COUNTER`, this event keeps the content id from being reused.
                let backup = read.backup.clone();
                let message = format!("{} reads backup {backup}", task.host);
                self.task_event(event_kind!("backup.reading"), task, message.into());
            }
        }
    }

    /// Gives a maintenance attempt the known health, and prepares the record for the loss of its report.
    fn begin_survey(&mut self, uuid: &str, store: &str, prunes: bool, work: &mut MaintainBackups) {
        let settings = self.state.backups.store(store).cloned().unwrap_or_default();
        let record = self.record_in(uuid, store);
        let mut expected = expected_health(&settings, record);
        if !work.expire_through.is_empty() {
            // An earlier attempt may have deleted even the last good backup.
            expected.known.retain(|id| expected.protected.contains(id));
        }
        (work.health, work.has_protected) = (Some(expected), prunes && may_have_protected(record));
        // A later suspicion sets this again, and so outlasts the attempt's result.
        record.needs_verification &= work.verify_parts != 1;
        // Without a report, the backups that the attempt has deleted must not count as missing.
        if prunes && let Some(health) = &mut record.health {
            health
                .known
                .retain(|id| health.protected.contains(id) || health.missing.contains(id));
        }
    }

    /// Withdraws a running attempt without counting it.
    pub(super) fn postpone_attempt(&mut self, mut task: BackupTask) {
        task.excused_attempts += u32::from(!task.host.is_empty());
        self.withdraw_attempt(&mut task);
        self.state.backups.tasks.insert(task.number, task);
    }

    /// Withdraws the job from its host, and schedules the removal of the volume data that the job wrote.
    fn withdraw_attempt(&mut self, task: &mut BackupTask) {
        let host = std::mem::take(&mut task.host);
        let was_filled = std::mem::take(&mut task.filled);
        if host.is_empty() && !was_filled {
            return;
        }
        if task.prunes && self.state.host(&host).is_some_and(|host| !host.is_reachable()) {
            self.record_mut(task).pruning_host = host;
        }
        for (_, volume) in staged(task) {
            // A user may have adopted this content from the pool as a volume.
            let owner = self.state.stored_volume(volume.stored_as());
            if owner.is_none_or(|owner| owner.content_id != volume.content_id) {
                self.remove_content(volume, volume.content_id);
            }
        }
        if let Work::Take(take) = work_mut(task) {
            (take.vm, take.volumes, take.epoch) = (None, Vec::new(), 0);
        }
    }

    /// Fails the attempt, and schedules a retry with backoff if the error is retryable.
    pub(super) fn fail_attempt(&mut self, mut task: BackupTask, fault: &ApiError) {
        self.withdraw_attempt(&mut task);
        let attempts = task.attempts.saturating_sub(task.excused_attempts);
        let attempts_max = match task.scheduled {
            true => SCHEDULED_BACKUP_ATTEMPTS_MAX,
            false => BACKUP_ATTEMPTS_MAX,
        };
        let waits_for_store = matches!(fault.code, Code::StoreUnreachable | Code::RepositoryLocked);
        if waits_for_store
            && is_urgent(self.state, &task)
            && task.excused_attempts < RESTORE_EXCUSED_ATTEMPTS_MAX
        {
            let delay_ms = BACKUP_RETRY_MS.saturating_mul(4_u64.saturating_pow(task.excused_attempts));
            task.retry_ms = self.now_ms.saturating_add(delay_ms.min(RESTORE_RETRY_MS_MAX));
            task.interruption = Some(fault.to_reason());
            task.excused_attempts += 1;
        } else if !is_worth_retrying(self.state, &task, fault.code)
            && !may_succeed_elsewhere(self.state, &task, fault.code)
        {
            task.failure = Some(fault.to_reason());
        } else if attempts >= attempts_max {
            let message = text![
                format!("{} attempts have failed; the last: ", task.attempts),
                fault
            ];
            task.failure = Some(ApiError::typed(fault.code, message).to_reason());
        } else {
            let delay_ms = BACKUP_RETRY_MS * 4_u64.pow(attempts.saturating_sub(1));
            task.retry_ms = self.now_ms.saturating_add(delay_ms);
            task.interruption = Some(fault.to_reason());
        }
        self.state.backups.tasks.insert(task.number, task);
    }

    /// Cancels the backups of VM `uuid` that users requested before the operation `restore` replaced its disks. They
    /// would save the restored data as the latest. A scheduled backup stays, because its policy still needs one. Returns the
    /// notes for that operation.
    pub(crate) fn cancel_earlier_backups(&mut self, uuid: &str, restore: u64) -> Vec<Reason> {
        if self.state.feature_level < KEPT_DATA {
            return Vec::new();
        }
        let is_earlier = |task: &&BackupTask| {
            task.failure.is_none() && task.number < restore && matches!(work_of(task), Work::Take(_))
        };
        let tasks = self.state.backups.tasks.find(TaskBy::Vm, uuid);
        let (scheduled, requested): (Vec<BackupTask>, Vec<BackupTask>) =
            tasks.filter(is_earlier).cloned().partition(|task| task.scheduled);
        let note = |code: Code, title: &str, tasks: &[BackupTask]| {
            let ids: Vec<String> = tasks.iter().map(|task| format!("o{}", task.number)).collect();
            copy_notes::note(code, title, &ids)
        };
        let notes = [
            note(
                Code::Cancelled,
                "unfinished backups of the replaced disks are cancelled",
                &requested,
            ),
            note(
                Code::SettingChanged,
                "scheduled backups that have waited will save the restored disks as the latest backup",
                &scheduled,
            ),
        ];
        let message = "a restore has replaced the VM's disks before they were saved; to save the restored disks, request the backup again";
        for task in requested {
            self.fail_attempt(task, &ApiError::new(Code::Cancelled, message));
        }
        notes.into_iter().flatten().collect()
    }

    /// Ends the attempts and tasks that this command has made invalid. Returns whether there were any.
    pub(crate) fn update_backup_tasks(&mut self) -> bool {
        if self.state.backups.stores.is_empty() {
            return false;
        }
        let state = &*self.state;
        let is_harmless = |name: &&String| state.host(name).is_none_or(|host| host.is_reachable());
        let hosts: Vec<String> = state.hosts.changed_keys().filter(is_harmless).cloned().collect();
        let mut ended = Vec::new();
        for number in touched_tasks(state) {
            let Some(task) = state
                .backups
                .tasks
                .get(&number)
                .filter(|task| task.failure.is_none())
            else {
                continue;
            };
            if let Err(fault) = check_possible(state, task) {
                ended.push((task.clone(), fault));
            } else if !task.host.is_empty()
                && let Err(cause) = check_attempt(state, task)
            {
                let message = text!["the job was interrupted: ", &cause];
                ended.push((task.clone(), ApiError::typed(Code::BackupInterrupted, message)));
            }
        }
        for host in hosts {
            self.release_repositories(&host);
        }
        let has_any = !ended.is_empty();
        for (task, fault) in ended {
            if task.filled && fault.code == Code::BackupInterrupted {
                self.skip_image_host(task);
            } else {
                self.fail_attempt(task, &fault);
            }
        }
        has_any
    }

    /// Ends an attempt after the volumes are written, and starts another if a further host needs the images.
    pub(super) fn pass_to_next_image_host(&mut self, mut task: BackupTask) {
        let host = std::mem::take(&mut task.host);
        task.image_hosts.retain(|name| *name != host);
        task.interruption = None;
        // The ended job must not count against the limits.
        self.state.backups.tasks.insert(task.number, task.clone());
        self.try_attempt(&mut task);
        self.state.backups.tasks.insert(task.number, task);
    }

    /// Skips a host that failed to receive the images. The restore need not wait, because the VM can run elsewhere.
    pub(super) fn skip_image_host(&mut self, task: BackupTask) {
        self.note_missing_images(&task, |host| host == task.host);
        self.pass_to_next_image_host(task);
    }

    /// Reports the hosts that lack a restored image, in an event and in a note of the operation.
    pub(super) fn note_missing_images(&mut self, task: &BackupTask, is_left_out: impl Fn(&str) -> bool) {
        for image in restored_images(task) {
            let without = self.state.hosts().filter(|host| image_on(host, image).is_none());
            let hosts = without.map(host_name).filter(|name| is_left_out(name));
            let hosts: Vec<String> = hosts.map(str::to_owned).collect();
            if !hosts.is_empty() {
                let message = format!(
                    "operation o{} has not brought image {image} to {}, so {} cannot run there; find a host that has it with `ctl image list`, and run `ctl image import` with the file from its images folder",
                    task.number,
                    listed(&hosts),
                    task.restored_vm
                );
                if self.state.feature_level >= COPY_RULES {
                    self.add_task_note(task, &ApiError::new(Code::ImageNotFound, message.as_str()));
                }
                self.event(
                    event_kind!("backup.image_missing"),
                    format!("image/{image}"),
                    message,
                );
            }
        }
    }

    pub(super) fn add_task_note(&mut self, task: &BackupTask, note: &ApiError) {
        if let Some(operation) = self.state.operations.get_mut(&task.number)
            && operation.notes.len() < OPERATION_NOTES_MAX
        {
            operation.notes.push(note.to_reason());
        }
    }

    pub(crate) fn end_backup_task(&mut self, end: &EndBackupTask) -> Applied {
        let Some(mut task) = self.state.backups.tasks.remove(&end.task) else {
            return Ok(CommandResponse::default());
        };
        self.withdraw_attempt(&mut task);
        // A refused deletion has changed nothing, and is no fault of the repository.
        if self.state.feature_level >= BACKUP_HEALTH
            && matches!(work_of(&task), Work::Maintain(work) if !work.delete.is_empty())
            && end
                .failure
                .as_ref()
                .is_some_and(|why| why.code == Code::BackupProtected.as_str())
        {
            return Ok(applied());
        }
        self.note_unfinished_deletion(&task);
        if let Some(why) = &end.failure {
            let why = self.stored(bounded(why));
            self.note_task_failure(&task, why);
        }
        Ok(applied())
    }

    /// Drops the backup tasks after a cluster restore. Their data is kept, because it may have been committed since.
    pub(crate) fn end_restored_backup_tasks(&mut self) {
        self.distrust_backup_records();
        for task in self.state.backups.tasks.values().cloned().collect::<Vec<_>>() {
            if task.prunes && !task.host.is_empty() {
                self.record_mut(&task).pruning_host.clone_from(&task.host);
            }
            self.note_unfinished_deletion(&task);
            self.state.backups.tasks.remove(&task.number);
            if task.filled || !task.host.is_empty() {
                for (_, volume) in staged(&task) {
                    self.remember_staged(&task, volume);
                }
            }
        }
    }

    /// Records a staged volume. Its data predates the cluster backup, so `pool_reports` would not adopt it otherwise.
    fn remember_staged(&mut self, task: &BackupTask, filled: &Volume) {
        let (name, stored) = (&filled.name, filled.stored_as());
        if task.replaced.iter().any(|then| then.name == *name) {
            if let Some(volume) = self.state.volumes.get_mut(name) {
                volume.move_in_backup = filled.content_id;
            }
        } else if self.state.stored_volume(stored).is_none() && self.state.volumes.len() < VOLUMES_MAX {
            let mut volume = Volume {
                // An agent must not create an empty file in place of the content.
                initialized: true,
                ..filled.clone()
            };
            volume.set_names(&free_name(name, |name| self.state.volume(name).is_none()), stored);
            let message = format!(
                "{} was being filled from a VM's backup when the cluster was saved, and may be incomplete",
                volume.name
            );
            self.record_volume(event_kind!("volume.adopted"), volume, message);
        }
    }
}
