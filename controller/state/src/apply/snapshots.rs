//! Taking, deleting and restoring snapshots. `crate::storage::snapshots` describes the phases and the rules of a restore.

use drover_proto::text::Text;
use drover_proto::v1::{
    BeginRestoreRequest, CommandResponse, CreateSnapshot, DeleteSnapshot, Reason, Removal,
    ReportSnapshotRequest, Restore, RestoreVm, Snapshot, SnapshotMove, SnapshotPhase, SnapshotUpdate, Vm,
    VmNic, VmSpec, VmState, Volume,
};
use drover_proto::{ApiError, Code, text};

use super::boot::new_variables_name;
use super::{Applied, Tx, bounded, reason};
use crate::fields::{self, quoted};
use crate::hosts::{check_pool, has_pool};
use crate::levels::{SAFE_RESTORES, TRANSFERS};
use crate::limits::{
    POOL_DEFAULT, REMOVALS_MAX, SERIAL_BYTES_MAX, SNAPSHOTS_MAX, SNAPSHOTS_OF_VM_MAX, VOLUMES_MAX,
};
use crate::networks::addresses;
use crate::operations::conflicts::{Intent, check_free};
use crate::reasons::{vm_name, with_code};
use crate::scheduling::affinity::rules_of_clone;
use crate::scheduling::placement;
use crate::state::dependents::check_snapshot_unused;
use crate::state::index::By;
use crate::state::{State, epoch_of, host_of, occupies, snapshot_number, spec_of};
use crate::storage::clone_names::volume_of_clone;
use crate::storage::restore_pools::{new_pools, requested_pool};
use crate::storage::snapshot_moves::destination_for_restore;
use crate::storage::snapshots::{self, files_id, is_unchanged, snapshot_spec};
use crate::storage::volumes;
use crate::vms::checks::wrong_vm_state;
use crate::vms::slots::assign_slots;
use crate::vms::{cloud, cpu};

impl Tx<'_> {
    pub(super) fn create_snapshot(&mut self, create: &CreateSnapshot) -> Applied {
        let vm = self.known_vm("vm", &create.vm)?;
        let pool = snapshot_pool(self.state, vm)?;
        let number = self.state.next_snapshot;
        let id = format!("s{number}");
        let name = self.free_name(create, &id)?;
        let vm = self.known_vm("vm", &create.vm)?;
        let mut spec = spec_of(vm).clone();
        assign_slots(&mut spec);
        for disk in &mut spec.disks {
            (disk.attach_revision, disk.detach_revision) = (0, 0);
        }
        for nic in &mut spec.nics {
            (nic.attach_revision, nic.detach_revision) = (0, 0);
        }
        cloud::check_total_bytes(self.state, &spec, "vm")?;
        let host = self.state.host(host_of(vm)).and_then(|host| host.spec.as_ref());
        let needs = vm.devices.as_ref().map(|devices| devices.device_model);
        let needs = needs.filter(|model| *model > 0);
        let seen = cpu::of_run(self.state, vm);
        let volumes = spec.disks.iter();
        let volumes = volumes.filter_map(|disk| self.state.volume(&disk.volume).cloned());
        let mut snapshot = Snapshot {
            id: id.clone(),
            vm: create.vm.clone(),
            name: name.clone(),
            pool,
            volumes: volumes.collect(),
            host: host_of(vm).to_owned(),
            epoch: epoch_of(vm),
            created_ms: self.now_ms,
            changed_ms: self.now_ms,
            requested_by: self.caller.to_owned(),
            device_model: needs.unwrap_or_else(|| host.map_or(0, |host| host.device_model)),
            cpu_features: seen.features,
            optional_cpu_features: seen.optional,
            run_cpu: seen.run,
            spec: Some(spec),
            seed: vm.seed.clone(),
            ..Snapshot::default()
        };
        snapshot.set_phase(SnapshotPhase::Creating);
        self.state.next_snapshot += 1;
        self.state.snapshots.insert(number, snapshot);
        self.vm_mut(&create.vm).snapshot.clone_from(&id);
        let message = format!("{name} of {}, requested by {}", create.vm, self.caller);
        self.snapshot_event("creating", number, message);
        Ok(self.snapshot_response(number, true))
    }

    /// The name for a new snapshot.
    fn free_name(&self, create: &CreateSnapshot, id: &str) -> Result<String, ApiError> {
        let (state, vm) = (&*self.state, &create.vm);
        let of_vm = state.snapshots_of(vm).count();
        let full = [
            (of_vm, SNAPSHOTS_OF_VM_MAX, vm.as_str()),
            (state.snapshots.len(), SNAPSHOTS_MAX, "the cluster"),
        ];
        if let Some((_, max, whose)) = full.into_iter().find(|(has, max, _)| has >= max) {
            let message = format!("{whose} has {max} snapshots, the maximum: delete some first");
            return Err(ApiError::new(Code::InvalidArgument, message).field("vm"));
        }
        if create.name.is_empty() {
            return Ok(id.to_owned());
        }
        fields::name("name", &create.name)?;
        if snapshot_number(&create.name).is_some() {
            let message = format!(
                "{} is reserved for automatic names: choose another name",
                create.name
            );
            return Err(ApiError::new(Code::InvalidArgument, message).field("name"));
        }
        if let Ok(other) = state.snapshot_of(vm, &create.name, "name") {
            let message = format!("{vm} already has a snapshot {0} ({1})", create.name, other.id);
            return Err(ApiError::new(Code::SnapshotExists, message).field("name"));
        }
        Ok(create.name.clone())
    }

    pub(super) fn delete_snapshot(&mut self, delete: &DeleteSnapshot) -> Applied {
        let snapshot = self.state.snapshot_of(&delete.vm, &delete.name, "name")?;
        let (number, id, was) = (number_of(snapshot), snapshot.id.clone(), snapshot.phase());
        check_snapshot_unused(self.state, snapshot)?;
        let cleared = snapshot.cleared;
        let message = format!(
            "{2} is deleting {0} of {1}",
            snapshot.name, snapshot.vm, self.caller
        );
        if was == SnapshotPhase::Creating {
            let vm = snapshot.vm.clone();
            self.clear_active_snapshot(&vm, &id);
        }
        self.abort_snapshot_move(number, reason(Code::Cancelled, "the snapshot was deleted"));
        if was != SnapshotPhase::Deleting {
            self.set_phase(number, SnapshotPhase::Deleting, None);
            self.snapshot_event("deleting", number, message);
        }
        let response = self.snapshot_response(number, true);
        if was == SnapshotPhase::Failed && cleared {
            self.state.snapshots.remove(&number);
        }
        Ok(response)
    }

    pub(super) fn report_snapshot(&mut self, report: &ReportSnapshotRequest) -> Applied {
        if report.news() == SnapshotUpdate::Removed {
            return self.on_removed(report.removal.as_ref());
        }
        let Some(snapshot) = self.state.snapshot(&report.snapshot) else {
            return Ok(CommandResponse::default());
        };
        let (number, phase) = (number_of(snapshot), snapshot.phase());
        let of_run = snapshot.host == report.host && snapshot.epoch == report.epoch;
        if !of_run || phase != SnapshotPhase::Creating {
            let said = phase == SnapshotPhase::Ready && report.news() == SnapshotUpdate::Done;
            return Ok(self.snapshot_response(number, of_run && said));
        }
        let (vm, id, name) = (snapshot.vm.clone(), snapshot.id.clone(), snapshot.name.clone());
        match report.news() {
            SnapshotUpdate::Done => {
                // The memory target may have changed between the request and the snapshot's instant.
                let reached = self.state.vm(&vm).map_or(0, |vm| spec_of(vm).memory_revision);
                let snapshot = self.snapshot_mut(number);
                if let Some(spec) = &mut snapshot.spec {
                    spec.memory_revision = spec.memory_revision.max(reached);
                }
                snapshot.bytes_total = report.progress.map_or(0, |progress| progress.bytes_total);
                snapshot.bytes_stored = report.bytes_stored;
                snapshot.paused_us = report.paused_us;
                self.clear_active_snapshot(&vm, &id);
                self.set_phase(number, SnapshotPhase::Ready, None);
                let message = format!(
                    "{name} of {vm} is complete; it paused the guest for {} us",
                    report.paused_us
                );
                self.snapshot_event("ready", number, message);
            }
            SnapshotUpdate::Failed => {
                let unsaid = || reason(Code::SnapshotFailed, "its host gave no reason");
                let why = report.reason.as_ref().map_or_else(unsaid, bounded);
                self.fail_snapshot(number, why);
            }
            other => {
                let message = format!(
                    "news is {}, expected DONE, FAILED or REMOVED",
                    other.as_str_name()
                );
                return Err(ApiError::new(Code::InvalidArgument, message).field("news"));
            }
        }
        Ok(self.snapshot_response(number, true))
    }

    /// A host has removed a snapshot or the old content of a volume.
    fn on_removed(&mut self, removal: Option<&Removal>) -> Applied {
        let removal = removal.cloned().unwrap_or_default();
        let done = CommandResponse {
            current: true,
            ..CommandResponse::default()
        };
        if removal.snapshot.is_empty() || removal.volume.starts_with("snapshot/") {
            self.state.removals.remove(&(removal.volume, removal.content_id));
            return Ok(done);
        }
        let is_meant = |snapshot: &&Snapshot| files_id(snapshot) == removal.snapshot;
        let Some(snapshot) = self.state.snapshots.find(By::Task, "").find(is_meant) else {
            return Ok(done);
        };
        let number = number_of(snapshot);
        match snapshot.phase() {
            SnapshotPhase::Failed => self.snapshot_mut(number).cleared = true,
            SnapshotPhase::Deleting => {
                let message = format!("{} of {} was deleted", snapshot.name, snapshot.vm);
                self.snapshot_event("deleted", number, message);
                self.state.snapshots.remove(&number);
            }
            _ => {}
        }
        Ok(done)
    }

    /// The VM's run has ended or is uncertain, so the snapshot that is being taken fails, too.
    pub(super) fn fail_snapshot_of(&mut self, vm: &str, why: Reason) {
        let id = self.vm_mut(vm).snapshot.clone();
        if let Some(number) = snapshot_number(&id) {
            self.fail_snapshot(number, why);
        }
    }

    fn fail_snapshot(&mut self, number: u64, why: Reason) {
        let Some(snapshot) = self.state.snapshots.get(&number) else {
            return;
        };
        let (vm, id) = (snapshot.vm.clone(), snapshot.id.clone());
        let why = self.stored(why);
        let message = text![format!("{} of {vm} failed: ", snapshot.name), with_code(&why)];
        self.clear_active_snapshot(&vm, &id);
        self.set_phase(number, SnapshotPhase::Failed, Some(why));
        self.snapshot_event("failed", number, message);
    }

    fn clear_active_snapshot(&mut self, vm: &str, id: &str) {
        if let Some(vm) = self.state.vms.get_mut(vm)
            && vm.snapshot == id
        {
            vm.snapshot.clear();
        }
    }

    pub(super) fn restore_vm(&mut self, asked: &RestoreVm) -> Applied {
        let mut snapshot = self
            .state
            .snapshot_of(&asked.vm, &asked.snapshot, "snapshot")?
            .clone();
        if snapshot.phase() != SnapshotPhase::Ready {
            let phase = phase_name(snapshot.phase());
            let message = format!(
                "snapshot {} is {phase}; only a snapshot that is ready can be restored",
                snapshot.name
            );
            return Err(ApiError::new(Code::SnapshotNotReady, message).field("snapshot"));
        }
        let requested = requested_pool(self.state, asked, &snapshot)?;
        let clone = !asked.clone.is_empty();
        let name = if clone { &asked.clone } else { &asked.vm };
        let destination = destination_for_restore(self.state, &snapshot, clone, requested)?;
        if let Some(pool) = &destination {
            self.check_operation_fits()?;
            snapshot.moving = Some(SnapshotMove {
                pool: pool.clone(),
                ..SnapshotMove::default()
            });
        }
        let pools = new_pools(self.state, &snapshot, clone, requested);
        let spec = if clone {
            self.spec_for_clone(name, &snapshot, &pools, asked.new_addresses)?
        } else if asked.new_addresses {
            let message = "new_addresses is only possible for a new VM: specify its name";
            return Err(ApiError::new(Code::InvalidArgument, message).field("new_addresses"));
        } else {
            self.spec_for_restore(name, &snapshot, &pools)?
        };
        let number = self.state.next_snapshot;
        self.state.next_snapshot += 1;
        if clone {
            self.create_missing_volumes(&spec, &snapshot, &pools, number);
            self.insert_vm(spec, self.new_uuid(name), true);
        } else {
            self.withdraw_restore(name);
            self.keep_volumes(name, |_| true);
            self.create_missing_volumes(&spec, &snapshot, &pools, number);
            let can_be_undone = self.state.feature_level >= SAFE_RESTORES;
            let vm = self.vm_mut(name);
            vm.spec_before_restore = vm.spec.replace(spec).filter(|_| can_be_undone);
            vm.desired_running = true;
            (vm.restarts, vm.shutdown) = (0, 0);
            self.set_vm_state(name, VmState::Pending, None);
        }
        self.vm_mut(name).restore = Some(Restore {
            number,
            snapshot: snapshot.id.clone(),
            clone,
            ..Restore::default()
        });
        let message = format!(
            "{} requested to restore {name} from {} of {}",
            self.caller, snapshot.name, snapshot.vm
        );
        self.vm_event("vm.restore", name, message);
        let mut response = self.vm_response(name, true);
        if let Some(pool) = &destination {
            self.begin_snapshot_move(number_of(&snapshot), pool, number);
            response.snapshot = self.snapshot_response(number_of(&snapshot), true).snapshot;
        }
        Ok(response)
    }

    /// The VM's specification after a restore in place.
    fn spec_for_restore(
        &self,
        name: &str,
        snapshot: &Snapshot,
        new_pools: &[String],
    ) -> Result<VmSpec, ApiError> {
        if self.state.is_orphan(snapshot) {
            let message = format!(
                "snapshot {} is of a deleted VM named {name}: restore it as a new VM with `--as NAME` (REST: `clone`)",
                snapshot.id
            );
            return Err(ApiError::new(Code::VmNotFound, message).field("vm"));
        }
        let vm = self.known_vm("vm", name)?;
        if vm.deleting || !matches!(vm.state(), VmState::Stopped | VmState::Failed) {
            return Err(wrong_vm_state(
                name,
                vm,
                "only a stopped VM can be restored in place: stop it first, or restore the snapshot as a new VM",
            ));
        }
        if vm.restore.as_ref().is_some_and(|restore| restore.clone) {
            check_free(Intent::RestoreClone, "vm", vm)?;
        }
        let now = spec_of(vm);
        let saved = snapshot_spec(snapshot);
        let keeps_cd = (now.cdrom_revision, &now.cdrom) == (saved.cdrom_revision, &saved.cdrom);
        let spec = VmSpec {
            cdrom_revision: saved.cdrom_revision.max(now.cdrom_revision) + u64::from(!keeps_cd),
            devices_revision: now.devices_revision + 1,
            // Higher than any revision the guest has seen, so that it gets the current target.
            memory_revision: saved.memory_revision.max(now.memory_revision) + 1,
            ..saved.clone()
        };
        let mut spec = with_settings_of(now, spec);
        let may_have_moved = self.state.feature_level >= TRANSFERS;
        let is_in_place = |volume: &Volume, then: &Volume| may_have_moved || volume.pool == then.pool;
        let mut pools = Vec::new();
        for ((disk, then), new_pool) in spec.disks.iter_mut().zip(&snapshot.volumes).zip(new_pools) {
            if disk.uefi_variables {
                // They go into the volume that the VM has for them now, or into a new one.
                let own = vm.spec_before_restore.as_ref().unwrap_or(now).variables_volume();
                let own = own.and_then(|name| self.state.volume(name));
                let own = own.filter(|volume| is_in_place(volume, then));
                disk.volume = match own {
                    Some(volume) => volume.name.clone(),
                    None => new_variables_name(self.state, "snapshot", name, &[])?,
                };
                pools.push(match own {
                    Some(volume) => volume.pool.clone(),
                    None => new_pool.clone(),
                });
                continue;
            }
            let Some(volume) = self.state.volume(&disk.volume) else {
                let message = format!(
                    "volume {} was deleted: restore the snapshot as a new VM, which gets its own volumes",
                    disk.volume
                );
                return Err(ApiError::new(Code::VolumeNotFound, message).field("snapshot"));
            };
            if disk.read_only {
                check_volume_unchanged(volume, then)?;
            } else if volume.created_ms != then.created_ms || !is_in_place(volume, then) {
                let message = format!(
                    "volume {} was deleted and created again: restoring in place would lose its content; restore the snapshot as a new VM, which gets its own volumes",
                    disk.volume
                );
                return Err(ApiError::new(Code::VolumeChanged, message).field("snapshot"));
            }
        }
        self.check_restorable(&mut spec, snapshot, &pools)?;
        if self.state.feature_level >= SAFE_RESTORES {
            check_still_written(vm, &spec)?;
        }
        Ok(spec)
    }

    /// The specification of a clone.
    fn spec_for_clone(
        &self,
        name: &str,
        snapshot: &Snapshot,
        new_pools: &[String],
        new_addresses: bool,
    ) -> Result<VmSpec, ApiError> {
        self.check_new_name("clone", name)?;
        let saved = snapshot_spec(snapshot);
        let source = self.state.vm_of_snapshot(snapshot).map_or(saved, spec_of);
        let mut spec = VmSpec {
            name: name.to_owned(),
            migration_policy: source.migration_policy,
            labels: self.labels_of_clone(snapshot),
            rules: rules_of_clone(self.state, snapshot).to_vec(),
            host: String::new(),
            memory_revision: saved.memory_revision + 1,
            boot_once: 0,
            ..saved.clone()
        };
        let (mut pools, mut taken) = (Vec::new(), Vec::new());
        for ((disk, then), new_pool) in spec.disks.iter_mut().zip(&snapshot.volumes).zip(new_pools) {
            if disk.uefi_variables {
                disk.volume = new_variables_name(self.state, "clone", name, &taken)?;
                pools.push(new_pool.clone());
                continue;
            }
            if disk.serial.is_empty() {
                // The guest identifies the disk by its serial number.
                disk.serial = disk.volume.chars().take(SERIAL_BYTES_MAX).collect();
            }
            if disk.read_only {
                let gone = || {
                    let message = format!("volume {}, which {} reads, was deleted", disk.volume, snapshot.vm);
                    ApiError::new(Code::VolumeNotFound, message).field("snapshot")
                };
                check_volume_unchanged(self.state.volume(&disk.volume).ok_or_else(gone)?, then)?;
                continue;
            }
            let volume = volume_of_clone(self.state, name, &disk.volume, &taken)?;
            taken.push(volume.clone());
            disk.volume = volume;
            pools.push(new_pool.clone());
        }
        if self.state.volumes.len() + pools.len() > VOLUMES_MAX {
            let message =
                format!("the cluster can have at most {VOLUMES_MAX} volumes: {name} cannot be created");
            return Err(ApiError::new(Code::InvalidArgument, message).field("clone"));
        }
        if new_addresses {
            replace_nics(&mut spec)?;
        }
        cloud::check_total_bytes(self.state, &spec, "snapshot")?;
        self.check_restorable(&mut spec, snapshot, &pools)?;
        Ok(spec)
    }

    /// Whether the volumes and addresses are available and any host could restore the VM. `pools`: the pools of volumes
    /// that are still to be created.
    fn check_restorable(
        &self,
        spec: &mut VmSpec,
        snapshot: &Snapshot,
        pools: &[String],
    ) -> Result<(), ApiError> {
        let field = |fault: ApiError| fault.field("snapshot");
        let there = VmSpec {
            name: spec.name.clone(),
            disks: spec
                .disks
                .iter()
                .filter(|disk| self.state.volume(&disk.volume).is_some())
                .cloned()
                .collect(),
            ..VmSpec::default()
        };
        volumes::check_disks(self.state, &there).map_err(field)?;
        addresses::assign_addresses_from(self.state, spec, true).map_err(|fault| {
            let message = match fault.code {
                Code::AddressInUse => text![&fault, "; a restored guest keeps its addresses"],
                _ => text![&fault],
            };
            ApiError::typed(fault.code, message).field("snapshot")
        })?;
        placement::check_feasible(self.state, spec, snapshots::restore_purpose(snapshot), |host| {
            pools.iter().try_for_each(|pool| check_pool(host, pool))
        })
        .map_err(field)
    }

    /// Creates the volumes of a clone, or that for the variables of a VM that has none any more.
    fn create_missing_volumes(
        &mut self,
        spec: &VmSpec,
        snapshot: &Snapshot,
        new_pools: &[String],
        number: u64,
    ) {
        for ((disk, then), new_pool) in spec.disks.iter().zip(&snapshot.volumes).zip(new_pools) {
            if disk.read_only || self.state.volume(&disk.volume).is_some() {
                continue;
            }
            let volume = Volume {
                name: disk.volume.clone(),
                pool: new_pool.clone(),
                size_bytes: then.size_bytes,
                created_ms: self.now_ms,
                writer_generation: self.first_writer_generation(),
                content_id: number,
                ..Volume::default()
            };
            let message = format!("{2} created {0} for {1}", volume.name, spec.name, self.caller);
            self.event("volume.created", format!("volume/{}", volume.name), message);
            self.state.volumes.insert(volume.name.clone(), volume);
        }
    }

    /// The commit point of a restore: from this entry on the VM uses the restored volumes, and its VMM may run.
    pub(super) fn begin_restore(&mut self, begin: &BeginRestoreRequest) -> Applied {
        let name = &begin.vm;
        let Some(vm) = self.state.vm(name) else {
            return Ok(CommandResponse::default());
        };
        let of_run = epoch_of(vm) == begin.epoch && host_of(vm) == begin.host;
        let number = vm.restore.as_ref().map_or(0, |restore| restore.number);
        if !of_run || !occupies(vm) || number != begin.restore || number == 0 {
            let begun = of_run && occupies(vm) && begin.restore > 0 && vm.restored == begin.restore;
            return Ok(self.vm_response(name, begun));
        }
        // Nothing starts while the host is declared down.
        if vm.state() != VmState::Starting {
            return Ok(self.vm_response(name, false));
        }
        let disks = spec_of(vm).disks.clone();
        let run = vm.clone();
        for disk in disks.iter().filter(|disk| !disk.read_only) {
            let Some(mut volume) = snapshots::volume_for_run(self.state, &run, &disk.volume) else {
                continue;
            };
            volume.initialized = true;
            if let Some(before) = self.state.volumes.insert(disk.volume.clone(), volume)
                && before.content_id != number
            {
                self.remove_content(&before, before.content_id);
            }
        }
        let vm = self.vm_mut(name);
        (vm.restore, vm.spec_before_restore, vm.restored) = (None, None, number);
        if let Some(restore) = &run.restore {
            self.release_snapshot(restore);
        }
        if let Some(before) = &run.spec_before_restore {
            self.delete_variables(before);
        }
        let message = format!("{name} starts from the snapshot with its restored volumes");
        self.vm_event("vm.restored", name, message);
        Ok(self.vm_response(name, true))
    }

    /// Cancels a restore that has not begun: brings the VM's specification back, and removes what was created for it.
    pub(super) fn withdraw_restore(&mut self, name: &str) {
        let vm = self.vm_mut(name);
        let Some(restore) = vm.restore.take() else { return };
        let (disks, shown) = (spec_of(vm).disks.clone(), vm_name(vm));
        undo_restored_spec(vm);
        self.abort_move_for(&restore);
        self.release_snapshot(&restore);
        for disk in disks.iter().filter(|disk| !disk.read_only) {
            let Some(volume) = self.state.volume(&disk.volume).cloned() else {
                continue;
            };
            self.remove_content(&volume, restore.number);
            if volume.content_id == restore.number {
                self.state.volumes.remove(&disk.volume);
                let message = match restore.clone {
                    true => text![
                        &disk.volume,
                        " was deleted together with ",
                        &shown,
                        ", which never ran"
                    ],
                    false => text![
                        &disk.volume,
                        " was deleted: the restore of ",
                        &shown,
                        " was cancelled"
                    ],
                };
                self.event("volume.deleted", format!("volume/{}", disk.volume), message);
            }
        }
    }

    /// The restore needs its snapshot no more. An operation may be waiting to delete that.
    pub(super) fn release_snapshot(&mut self, restore: &Restore) {
        if let Some(number) = snapshot_number(&restore.snapshot) {
            self.state.snapshots.touch(number);
        }
    }

    /// Schedules the removal of an old content of the volume.
    pub(super) fn remove_content(&mut self, volume: &Volume, content: u64) {
        self.order_removal(Removal {
            pool: volume.pool.clone(),
            volume: volume.name.clone(),
            content_id: content,
            ..Removal::default()
        });
    }

    pub(super) fn order_removal(&mut self, removal: Removal) {
        let removals = &mut self.state.removals;
        removals.insert((removal.volume, removal.content_id), removal.pool);
        let first = removals.keys().next().cloned();
        if let Some(first) = first.filter(|_| removals.len() > REMOVALS_MAX) {
            removals.remove(&first);
        }
    }

    pub(super) fn snapshot_mut(&mut self, number: u64) -> &mut Snapshot {
        self.state
            .snapshots
            .get_mut(&number)
            .expect("the snapshot was looked up in this command")
    }

    fn set_phase(&mut self, number: u64, phase: SnapshotPhase, why: Option<Reason>) {
        let now_ms = self.now_ms;
        let snapshot = self.snapshot_mut(number);
        snapshot.set_phase(phase);
        snapshot.reason = why;
        snapshot.changed_ms = now_ms;
    }

    pub(super) fn snapshot_event(&mut self, what: &str, number: u64, message: impl Into<Text>) {
        self.event(
            &format!("snapshot.{what}"),
            format!("snapshot/s{number}"),
            message,
        );
    }

    pub(super) fn snapshot_response(&self, number: u64, current: bool) -> CommandResponse {
        let snapshot = self.state.snapshots.get(&number);
        CommandResponse {
            snapshot: snapshot.map(|snapshot| self.state.snapshot_for_client(snapshot)),
            current,
            ..CommandResponse::default()
        }
    }
}

fn number_of(snapshot: &Snapshot) -> u64 {
    snapshot_number(&snapshot.id).expect("every snapshot is kept by its number")
}

fn phase_name(phase: SnapshotPhase) -> String {
    phase
        .as_str_name()
        .trim_start_matches("SNAPSHOT_PHASE_")
        .to_lowercase()
}

/// The pool for a new snapshot of the VM, or why none can be taken now.
fn snapshot_pool(state: &State, vm: &Vm) -> Result<String, ApiError> {
    let spec = spec_of(vm);
    let name = &spec.name;
    let refused = |code, message: String| Err(ApiError::new(code, message).field("vm"));
    check_free(Intent::Snapshot, "vm", vm)?;
    if vm.state() != VmState::Running || !vm.desired_running || vm.deleting {
        return Err(wrong_vm_state(name, vm, "a snapshot needs a running VM"));
    }
    check_free(Intent::SnapshotDevices, "vm", vm)?;
    let writes = spec.disks.iter().filter(|disk| !disk.read_only);
    let writes: Vec<&Volume> = writes.filter_map(|disk| state.volume(&disk.volume)).collect();
    if let Some(volume) = writes.iter().find(|volume| volume.is_on_export()) {
        let message = format!(
            "{name} writes to volume {} on {}: snapshots support only volumes in pools; create one on the server",
            volume.name, volume.export
        );
        return refused(Code::SnapshotUnavailable, message);
    }
    let host = host_of(vm);
    let without_default = state.host(host).filter(|host| !has_pool(host, POOL_DEFAULT));
    let default = without_default.and_then(crate::storage::local_pools::local_pool);
    // Only volumes in the snapshot's own pool can have snapshots that copy no data.
    let on_ceph = writes
        .iter()
        .find(|volume| state.ceph_pools.contains_key(&volume.pool));
    let pool =
        (on_ceph.or(writes.first())).map_or(default.unwrap_or(POOL_DEFAULT), |volume| volume.pool.as_str());
    if state.host(host).is_some_and(|host| has_pool(host, pool)) {
        return Ok(pool.to_owned());
    }
    let message = format!(
        "{host} has no pool {}, which a snapshot of {name} needs",
        quoted(pool)
    );
    refused(Code::PoolNotFound, message)
}

/// `spec` with the settings of `now` that a restore in place does not change.
fn with_settings_of(now: &VmSpec, spec: VmSpec) -> VmSpec {
    VmSpec {
        uuid: now.uuid.clone(),
        host: now.host.clone(),
        rules: now.rules.clone(),
        // They decide who may use the VM now, whoever could at the time of the snapshot.
        labels: now.labels.clone(),
        restart: now.restart().into(),
        autostart: now.autostart,
        migration_policy: now.migration_policy,
        boot_order: now.boot_order.clone(),
        boot_once: now.boot_once,
        cdrom_revision: spec.cdrom_revision.max(now.cdrom_revision),
        ..spec
    }
}

/// Gives the VM the specification back that it had before its pending restore.
pub(super) fn undo_restored_spec(vm: &mut Vm) {
    if let Some(before) = vm.spec_before_restore.take() {
        vm.spec = Some(with_settings_of(spec_of(vm), before));
    }
}

/// Whether the VM still writes to each volume that a restore in place replaces. Another volume may hold another VM's data.
fn check_still_written(vm: &Vm, restored: &VmSpec) -> Result<(), ApiError> {
    let now = vm.spec_before_restore.as_ref().unwrap_or(spec_of(vm));
    let writes = |volume: &str| {
        now.disks
            .iter()
            .any(|disk| disk.volume == volume && !disk.read_only)
    };
    let mut replaced = restored.guest_disks().filter(|disk| !disk.read_only);
    let Some(disk) = replaced.find(|disk| !writes(&disk.volume)) else {
        return Ok(());
    };
    let message = format!(
        "{} does not write to volume {} any more: restoring in place would lose its content; restore the snapshot as a new VM with `--as NAME` (REST: `clone`), which gets its own volumes",
        now.name, disk.volume
    );
    Err(ApiError::new(Code::VolumeChanged, message).field("snapshot"))
}

/// Adds a new NIC for each one that the guest remembers. The old ones are disconnected, and the guest is asked to
/// release them.
fn replace_nics(spec: &mut VmSpec) -> Result<(), ApiError> {
    if spec.nics.is_empty() {
        return Ok(());
    }
    spec.devices_revision += 1;
    let revision = spec.devices_revision;
    let fresh = |nic: &VmNic| VmNic {
        network: nic.network.clone(),
        attach_revision: revision,
        ..VmNic::default()
    };
    let fresh: Vec<VmNic> = spec.nics.iter().map(fresh).collect();
    for nic in &mut spec.nics {
        nic.ip.clear();
        (nic.unplugged, nic.detach_revision) = (true, revision);
    }
    spec.nics.extend(fresh);
    assign_slots(spec);
    if spec.nics.iter().all(|nic| nic.slot > 0) {
        return Ok(());
    }
    let message = format!("{} has no free slots for new NICs", spec.name);
    Err(ApiError::new(Code::InvalidArgument, message).field("clone"))
}

/// Whether a read-only volume, which the snapshot does not contain, is unchanged since then.
fn check_volume_unchanged(volume: &Volume, then: &Volume) -> Result<(), ApiError> {
    if is_unchanged(volume, then) {
        return Ok(());
    }
    let message = format!(
        "volume {} has changed since the snapshot, which does not contain it because the VM only reads it",
        volume.name
    );
    Err(ApiError::new(Code::VolumeChanged, message).field("snapshot"))
}
