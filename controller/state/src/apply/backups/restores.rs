//! Restores a VM from a backup: in place, as a new VM, or as the same VM in a cluster that does not have it. `staging`
//! describes the steps. The VM is stopped afterwards.

use std::collections::BTreeMap;

use drover_proto::v1::{
    BackupTask, CommandResponse, CreateNetwork, ReadBackupDisk, Reason, RestoreVmBackup,
    RestoreVmBackupRequest, StopVm, Vm, VmDisk, VmNic, VmSpec, VmState, Volume,
};
use drover_proto::{ApiError, Code, text};

use crate::access::mapped;
use crate::apply::boot::new_variables_name;
use crate::apply::restore_specs::forget_identity;
use crate::apply::{Applied, Tx, applied};
use crate::backups::pools::choose_pools;
use crate::backups::saved::Saved;
use crate::backups::tasks::image_hosts;
use crate::fields::{self, invalid, quoted};
use crate::levels::COPY_RULES;
use crate::limits::{INITRD_BACKUP_SLOT, KERNEL_BACKUP_SLOT};
use crate::networks::addresses::assign_addresses;
use crate::networks::forwards::forwards_to;
use crate::operations::conflicts::{Intent, check_free, check_name_not_restored};
use crate::scheduling::affinity::Rules;
use crate::scheduling::placement::{Purpose, check_feasible_on};
use crate::state::backups::staged;
use crate::state::{State, snapshot_number, spec_of};
use crate::storage::clone_names::volume_of_clone;
use crate::storage::images::{check_images_exist, is_download};
use crate::storage::snapshots::{is_unchanged, snapshot_spec};
use crate::storage::stored_names::rename_disk;
use crate::vms::checks::wrong_vm_state;
use crate::vms::copies::CopyFor;
use crate::vms::{boot, cloud, copy_notes, cpu, uuid};

fn keeps_identity(asked: &RestoreVmBackupRequest) -> bool {
    asked.new_name.is_empty() || asked.keep_identity
}

/// The VM's current volume that corresponds to a disk in its backup.
fn counterpart<'a>(state: &'a State, vm: &Vm, saved: &VmDisk, then: &Volume) -> Option<&'a Volume> {
    let disks = spec_of(vm).disks.iter();
    let alike =
        disks.filter(|disk| (disk.read_only, disk.uefi_variables) == (saved.read_only, saved.uefi_variables));
    let volumes: Vec<&Volume> = alike.filter_map(|disk| state.volume(&disk.volume)).collect();
    let by_uuid = volumes
        .iter()
        .find(|now| !then.uuid.is_empty() && now.uuid == then.uuid);
    // Volumes of earlier releases have no UUID. A newer volume with the same name has data that is in no backup.
    let by_name = || {
        volumes
            .iter()
            .find(|now| saved.uefi_variables || (now.name == then.name && now.uuid == then.uuid))
    };
    by_uuid.or_else(by_name).copied()
}

/// The VM's current read-only volume, if it is unchanged and reachable and therefore need not be restored.
fn unchanged_volume<'a>(state: &'a State, vm: &Vm, saved: &VmDisk, then: &Volume) -> Option<&'a Volume> {
    let now = counterpart(state, vm, saved, then).filter(|_| saved.read_only)?;
    let then = Volume {
        // Ignore the size of an NBD export, because the backup stores a rounded size.
        size_bytes: if now.is_on_export() {
            now.size_bytes
        } else {
            then.size_bytes
        },
        ..then.clone()
    };
    let is_reachable = now.is_on_export() || state.removal_host(&now.pool, "").is_some();
    (is_reachable && is_unchanged(now, &then)).then_some(now)
}

/// Gives each restored disk the current I/O limits of the corresponding disk, even if its volume was renamed.
fn follow_renamed_limits(state: &State, saved: &Saved, spec: &mut VmSpec) {
    let Some(vm) = state.vm_with_uuid(&saved.backup.uuid) else {
        return;
    };
    for (disk, then) in spec.disks.iter_mut().zip(&saved.vm.volumes) {
        if let Some(volume) = counterpart(state, vm, disk, then)
            && let Some(now) = spec_of(vm).disks.iter().find(|now| now.volume == volume.name)
        {
            disk.limits = now.limits;
        }
    }
}

/// Keeps each MAC and IP address that is still free and valid, and assigns the others anew.
fn reassign_addresses(state: &State, spec: &mut VmSpec, is_team: bool) -> Result<(), ApiError> {
    let mut kept = VmSpec {
        name: spec.name.clone(),
        ..VmSpec::default()
    };
    for mut nic in std::mem::take(&mut spec.nics) {
        let fits = |nic: VmNic| {
            let mut trial = kept.clone();
            trial.nics.push(nic);
            assign_addresses(state, &mut trial, is_team).is_ok()
        };
        if nic.has_allowances()
            && !fits(VmNic {
                mac: String::new(),
                ip: String::new(),
                ..nic.clone()
            })
        {
            nic.addresses.clear();
            nic.macs.clear();
        }
        if !fits(VmNic {
            mac: String::new(),
            ..nic.clone()
        }) {
            nic.ip.clear();
        }
        if !fits(nic.clone()) {
            nic.mac.clear();
        }
        kept.nics.push(nic);
    }
    spec.nics = kept.nics;
    assign_addresses(state, spec, is_team).map_err(|fault| fault.field("networks"))
}

/// Whether the host could start the VM. Ignores its current load, and its images, which it may not have reported yet.
fn can_pin(state: &State, spec: &VmSpec, host: &str) -> bool {
    let host = state
        .host(host)
        .filter(|host| host.is_reachable() && host.cordon.is_none());
    host.is_some_and(|host| {
        check_feasible_on(state, spec, Purpose::Start, host).is_ok()
            && cpu::check_cpu(state, spec, Purpose::Start, host).is_ok()
            && Rules::new(state, spec, Purpose::Start).check(state, host).is_ok()
    })
}

/// The notes for the operation that restores `saved` as `spec`.
fn restore_notes(
    state: &State,
    asked: &RestoreVmBackupRequest,
    saved: &Saved,
    task: &BackupTask,
    spec: &VmSpec,
) -> Vec<Reason> {
    let then = VmSpec {
        host: saved.pin.clone(),
        ..saved.spec.clone()
    };
    let now = state.vm_with_uuid(&task.uuid).map(spec_of);
    let mut notes = copy_notes::against_copy(&then, now, spec);
    match now {
        Some(now) if keeps_identity(asked) => {
            notes.extend(copy_notes::changes(now, spec, forwards_to(state, &now.name)))
        }
        Some(now) => notes.extend(copy_notes::omitted_forwards(&forwards_to(state, &now.name))),
        None => notes.extend(copy_notes::omitted_forwards(&saved.vm.forwards)),
    }
    if now.is_none() && keeps_identity(asked) {
        notes.extend(copy_notes::device_changes(&then, spec));
    }
    let moved = staged(task).into_iter().filter_map(|(slot, volume)| {
        let at = then.disks.iter().position(|disk| disk.slot == slot)?;
        let replaced = task.replaced.iter().find(|old| old.name == volume.name);
        let is_expected = [&replaced.or(saved.vm.volumes.get(at))?.pool, &asked.pool].contains(&&volume.pool);
        (!is_expected).then(|| format!("{} in {}", volume.name, volume.pool))
    });
    let moved: Vec<String> = moved.collect();
    notes.extend(copy_notes::note(
        Code::SettingChanged,
        "volumes in another pool",
        &moved,
    ));
    notes
}

impl Tx<'_> {
    pub(in crate::apply) fn restore_vm_backup(&mut self, restore: &RestoreVmBackup) -> Applied {
        let asked = restore.asked.clone().unwrap_or_default();
        fields::name("vm", &asked.vm)?;
        let saved = Saved::of(self.state.feature_level, restore.source.as_ref())?;
        let commit = |tx: &mut Self, task: &BackupTask| tx.install_vm(&asked, &saved, task);
        if restore.task != 0 {
            return self.commit_reading(restore.task, commit);
        }
        let task = self.restoring_task(&asked, &saved)?;
        let (name, is_in_place) = (task.restored_vm.clone(), !task.target.is_empty());
        let response = self.request_reading(task, commit)?;
        if is_in_place {
            // Prevents the restart of a failed VM during the restore. The stop fails only for an unknown VM.
            let _ = self.stop_vm(&StopVm { name });
        }
        Ok(response)
    }

    fn restoring_task(&self, asked: &RestoreVmBackupRequest, saved: &Saved) -> Result<BackupTask, ApiError> {
        let state = &*self.state;
        let now = state
            .vm_with_uuid(&saved.backup.uuid)
            .filter(|_| asked.new_name.is_empty());
        let name = match now {
            Some(vm) => &spec_of(vm).name,
            None if !asked.new_name.is_empty() => &asked.new_name,
            None if uuid::is_valid(&asked.vm) => &saved.spec.name,
            None => &asked.vm,
        };
        fields::name("new_name", name)?;
        if let Some(vm) = now {
            check_replaceable(vm)?;
        }
        check_name_not_restored(state, "vm", name)?;
        let (mut slots, mut volumes, mut replaced) = (Vec::new(), Vec::<Volume>::new(), Vec::<Volume>::new());
        for (disk, then) in saved.spec.disks.iter().zip(&saved.vm.volumes) {
            if asked.pool.is_empty()
                && now.is_some_and(|vm| unchanged_volume(state, vm, disk, then).is_some())
            {
                continue;
            }
            let own = now.and_then(|vm| counterpart(state, vm, disk, then));
            let is_new = |own: &Volume| replaced.iter().all(|other| other.name != own.name);
            let volume = match own.filter(|own| !disk.read_only && !own.is_on_export() && is_new(own)) {
                Some(own) => {
                    replaced.push(own.clone());
                    Volume {
                        size_bytes: then.size_bytes,
                        initial_bytes: 0,
                        unplaced: false,
                        ..own.clone()
                    }
                }
                None if disk.uefi_variables => {
                    let wanted = new_variables_name(state, "backup", name, &[])?;
                    Volume {
                        variables_of: name.clone(),
                        ..self.volume_to_fill(&wanted, then, &volumes)
                    }
                }
                None if keeps_identity(asked) => self.volume_to_fill(&disk.volume, then, &volumes),
                None => {
                    self.volume_to_fill(&volume_of_clone(state, name, &disk.volume, &[])?, then, &volumes)
                }
            };
            slots.push(disk.slot);
            volumes.push(volume);
        }
        let avoids_cordons = now.is_none() && state.feature_level >= COPY_RULES;
        choose_pools(state, &asked.pool, None, avoids_cordons, &mut volumes)?;
        // Only operators of the whole cluster create images.
        let images = [
            (KERNEL_BACKUP_SLOT, &saved.spec.kernel),
            (INITRD_BACKUP_SLOT, &saved.spec.initrd),
        ];
        let images = images.into_iter().filter(|(slot, image)| {
            let is_saved = saved.backup.disks.iter().any(|disk| disk.slot == *slot);
            is_saved && !image.is_empty() && !self.is_called_by_team()
        });
        let images = images.map(|(slot, image)| ReadBackupDisk {
            slot,
            volume: None,
            image: image.clone(),
        });
        let task = self.reading_task(saved, &slots, volumes, images.collect())?;
        Ok(BackupTask {
            target: now.map(|_| saved.backup.uuid.clone()).unwrap_or_default(),
            restored_vm: name.clone(),
            replaced,
            image_hosts: image_hosts(state, &task),
            ..task
        })
    }

    /// Creates or updates the restored VM. A failure may leave the state partly changed.
    fn install_vm(&mut self, asked: &RestoreVmBackupRequest, saved: &Saved, task: &BackupTask) -> Applied {
        let name = task.restored_vm.as_str();
        let now = self.state.vm_with_uuid(&task.target).cloned();
        let mut spec = match &now {
            Some(vm) => self.spec_in_place(vm, saved)?,
            None => self.spec_of_new_vm(asked, saved, name)?,
        };
        follow_renamed_limits(self.state, saved, &mut spec);
        if self.is_called_by_team() {
            check_images_exist(self.state, &spec)?;
        }
        self.settle_cd(now.as_ref(), &mut spec);
        self.connect_nics(asked, saved, &mut spec)?;
        self.keep_volumes(name, |_| true);
        let names = self.install_volumes(task, &spec.labels)?;
        self.name_disks(now.as_ref(), saved, &names, &mut spec)?;
        let mut notes = Vec::new();
        if self.state.feature_level >= COPY_RULES {
            if now.is_none() && keeps_identity(asked) && can_pin(self.state, &spec, &saved.pin) {
                spec.host.clone_from(&saved.pin);
            }
            notes = restore_notes(self.state, asked, saved, task, &spec);
        }
        match &now {
            Some(old) => {
                let now_ms = self.now_ms;
                let vm = self.vm_mut(name);
                (vm.spec, vm.disk_order, vm.changed_ms) = (Some(spec), None, now_ms);
                self.forget_lost_volumes(name);
                self.delete_variables(spec_of(old));
            }
            None if keeps_identity(asked) => self.bring_back(spec, saved, task),
            None => self.insert_vm(spec, self.new_uuid(name), false),
        }
        if keeps_identity(asked) {
            let generation = uuid::for_new_vm(self.state, &format!("generation/{}", task.uuid), self.now_ms);
            let vm = self.vm_mut(name);
            (vm.generation, vm.instance_ms) = (generation, saved.vm.instance_ms);
            vm.instance_name.clone_from(&saved.vm.instance_name);
            self.note_moved_nics(name, now.as_ref().map_or(&saved.spec, spec_of));
        }
        self.keep_volumes(name, |_| true);
        let message = format!(
            "{name} has the disks of backup {} in store {}",
            saved.backup.id, task.store
        );
        self.vm_event("vm.restored", name, message);
        Ok(CommandResponse { notes, ..applied() })
    }

    fn spec_in_place(&self, vm: &Vm, saved: &Saved) -> Result<VmSpec, ApiError> {
        check_replaceable(vm)?;
        let now = spec_of(vm);
        let spec = VmSpec {
            devices_revision: now.devices_revision + 1,
            memory_revision: now.memory_revision + 1,
            cdrom_revision: now.cdrom_revision + 1,
            cloud_init_revision: now.cloud_init_revision + 1,
            ..self.copy_rules(CopyFor::Backup).spec(&saved.spec, Some(vm))
        };
        cloud::check_growth(self.state, now, &spec)?;
        Ok(spec)
    }

    fn spec_of_new_vm(
        &self,
        asked: &RestoreVmBackupRequest,
        saved: &Saved,
        name: &str,
    ) -> Result<VmSpec, ApiError> {
        let uuid = &saved.backup.uuid;
        if keeps_identity(asked) && self.state.vm_with_uuid(uuid).is_some() {
            let message = "the backup's VM exists, and no second one can have its identity: restore it in place, or with `--as NAME` alone";
            return Err(ApiError::new(Code::VmExists, message).field("keep_identity"));
        }
        if asked.new_name.is_empty() && self.state.vm(name).is_some() {
            let message = format!(
                "another VM is named {name} now: restore the backup with `--as NAME --keep-identity` (REST: `new_name`, `keep_identity`)"
            );
            return Err(ApiError::new(Code::VmExists, message).field("new_name"));
        }
        self.check_new_name("new_name", name)?;
        // Users who have lost access to the VM must not regain it through an old backup.
        let owner = self.state.backup_owner(uuid);
        let of_source = owner.map_or(saved.spec.labels.as_slice(), |(_, labels)| labels);
        let original = self.state.vm_with_uuid(uuid);
        let mut spec = VmSpec {
            name: name.to_owned(),
            labels: of_source.to_vec(),
            ..self.copy_rules(CopyFor::NewVm).spec(&saved.spec, original)
        };
        if let Some(principal) = &self.principal {
            let is_free_to_give = !self.is_called_by_team();
            spec.labels
                .retain(|label| is_free_to_give || principal.may_give(self.state, label, of_source));
        }
        self.check_selectors_kept("new_name", of_source, &spec.labels)?;
        if !keeps_identity(asked) {
            forget_identity(&mut spec);
        }
        cloud::check_total_bytes(self.state, &spec, "backup")?;
        Ok(spec)
    }

    /// Backups contain no CD. Ejects a missing CD image, and a downloaded image, which may now belong to another team.
    fn settle_cd(&self, now: Option<&Vm>, spec: &mut VmSpec) {
        if let Some(now) = now.map(spec_of).filter(|now| now.cdrom == spec.cdrom) {
            spec.cdrom_url.clone_from(&now.cdrom_url);
        } else if is_download(&spec.cdrom)
            || boot::check_insertable(self.state, "", &spec.cdrom, None).is_err()
        {
            spec.cdrom.clear();
        }
    }

    /// Maps the networks and creates missing ones. Authorization already limits a team to the networks of its VMs.
    fn connect_nics(
        &mut self,
        asked: &RestoreVmBackupRequest,
        saved: &Saved,
        spec: &mut VmSpec,
    ) -> Result<(), ApiError> {
        for mapping in &asked.networks {
            let (from, to) = (quoted(&mapping.from), mapped(asked, &mapping.from));
            if spec.nics.iter().all(|nic| nic.network != mapping.from) {
                let message =
                    format!("networks maps {from}, but the backup has no NIC in that network; omit it");
                return Err(invalid("networks", message));
            }
            if !to.is_empty() && self.state.network(to).is_none() {
                let message = format!("network {} not found; create it first", quoted(to));
                return Err(ApiError::new(Code::NetworkNotFound, message).field("networks"));
            }
        }
        spec.nics.retain(|nic| !mapped(asked, &nic.network).is_empty());
        for nic in &mut spec.nics {
            if mapped(asked, &nic.network) != nic.network {
                nic.clear_allowances();
            }
            nic.network = mapped(asked, &nic.network).to_owned();
            if self.state.network(&nic.network).is_some() {
                continue;
            }
            let name = &nic.network;
            let network = saved
                .vm
                .networks
                .iter()
                .find(|network| network.name == *name)
                .cloned();
            self.create_network(&CreateNetwork { network }).map_err(|fault| {
                let message = text![
                    format!("network {name} cannot be created from the backup: "),
                    &fault,
                    format!(
                        "; create it, or choose another one with `--network {name}=NAME` (REST: `networks`)"
                    )
                ];
                ApiError::typed(fault.code, message).field("networks")
            })?;
        }
        reassign_addresses(self.state, spec, self.is_called_by_team())
    }

    /// Assigns each disk its restored volume, or else its unchanged volume. Disk serial numbers are preserved.
    fn name_disks(
        &self,
        now: Option<&Vm>,
        saved: &Saved,
        filled: &BTreeMap<u32, String>,
        spec: &mut VmSpec,
    ) -> Result<(), ApiError> {
        let mut names: Vec<String> = Vec::new();
        for (disk, then) in spec.disks.iter_mut().zip(&saved.vm.volumes) {
            let unchanged = now.and_then(|vm| unchanged_volume(self.state, vm, disk, then));
            let name = filled.get(&disk.slot).or(unchanged.map(|volume| &volume.name));
            let Some(name) = name.filter(|name| !names.contains(name)) else {
                let message = format!(
                    "volume {} was changed or detached during the restore; try again",
                    then.name
                );
                return Err(ApiError::new(Code::VolumeChanged, message));
            };
            if *name != disk.volume {
                rename_disk(disk, name);
            }
            names.push(name.clone());
        }
        Ok(())
    }

    /// Creates the VM with the UUID from its backup. The VM regains the objects left behind under that UUID.
    fn bring_back(&mut self, spec: VmSpec, saved: &Saved, task: &BackupTask) {
        let name = spec.name.clone();
        self.insert_vm(spec, task.uuid.clone(), false);
        let own = self
            .state
            .snapshots()
            .filter(|snapshot| snapshot_spec(snapshot).uuid == task.uuid);
        let snapshots: Vec<u64> = own.filter_map(|snapshot| snapshot_number(&snapshot.id)).collect();
        self.rename_references(&task.uuid, &name, snapshots);
        self.change_records_of(&task.uuid, |record| {
            (record.deleted_event, record.vm, record.labels) = Default::default();
        });
        let record = self.record_mut(task);
        record.last_good.get_or_insert_with(|| saved.backup.clone());
    }
}

fn check_replaceable(vm: &Vm) -> Result<(), ApiError> {
    if vm.deleting || !matches!(vm.state(), VmState::Stopped | VmState::Failed) {
        let remedy = "only a stopped VM can be restored in place: stop it first, or restore the backup as a new VM with `--as NAME`";
        return Err(wrong_vm_state(&spec_of(vm).name, vm, remedy));
    }
    check_free(Intent::SnapshotStopped, "vm", vm)
}
