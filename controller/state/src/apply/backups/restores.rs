//! Restores a VM from a backup: in place, as a new VM, or as the same VM in a cluster that does not have it. `staging`
//! describes the steps. The VM is stopped afterwards.

mod apart;
mod excluded;
mod images;

use std::collections::BTreeMap;

use drover_proto::v1::{
    BackupTask, CommandResponse, CreateNetwork, Reason, RestoreVmBackup, RestoreVmBackupRequest, Role,
    StopVm, Vm, VmDisk, VmNic, VmSpec, VmState, Volume,
};
use drover_proto::{ApiError, Code, text};

use self::apart::keep_apart;
use self::excluded::keep_excluded;
use self::images::{images_to_read, name_images};
use crate::access::{SavedDisks, mapped, saved_cd_scope};
use crate::apply::hosts::leases::check_run_not_lost;
use crate::apply::storage::copy_options;
use crate::apply::storage::kept_data::volumes_out_of_reach;
use crate::apply::storage::restore_specs::forget_identity;
use crate::apply::vms::boot::new_variables_name;
use crate::apply::vms::protection::check_restore_in_place;
use crate::apply::{Applied, Tx, applied};
use crate::backups::health::is_lost;
use crate::backups::pools::choose_pools;
use crate::backups::saved::Saved;
use crate::backups::tasks::image_hosts;
use crate::backups::tasks::is_private_copy;
use crate::conflicts::{Intent, check_free, check_name_not_restored};
use crate::event_kind;
use crate::fields::{self, invalid, listed, quoted};
use crate::levels::{BACKUP_HEALTH, COPY_RULES, VOLUME_ORIGINS};
use crate::limits::DISKS_MAX;
use crate::networks::addresses::assign_addresses;
use crate::networks::forwards::forwards_to;
use crate::scheduling::affinity::Rules;
use crate::scheduling::placement::{Purpose, check_feasible_on};
use crate::state::backups::staged;
use crate::state::{State, spec_of};
use crate::storage::clone_names::volume_of_clone;
use crate::storage::images::{check_images_exist, is_download};
use crate::storage::snapshots::is_unchanged;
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
    // An earlier restore has created a volume in place of the original. Prefer the same slot if there are several.
    let by_origin = || {
        let copies =
            (volumes.iter()).filter(|now| !origin_of(then).is_empty() && origin_of(now) == origin_of(then));
        let is_in_slot = |now: &Volume| {
            (spec_of(vm).disks.iter()).any(|disk| disk.volume == now.name && disk.slot == saved.slot)
        };
        copies
            .filter(|_| state.feature_level >= VOLUME_ORIGINS)
            .max_by_key(|now| is_in_slot(now))
    };
    by_uuid.or_else(by_name).or_else(by_origin).copied()
}

/// The UUID that a volume shares with the copies that restores have created in its place.
fn origin_of(volume: &Volume) -> &str {
    fields::non_empty_or(&volume.origin_uuid, &volume.uuid)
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
pub(crate) fn reassign_addresses(state: &State, spec: &mut VmSpec, is_team: bool) -> Result<(), ApiError> {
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
        // Renamed images have their own notes.
        kernel: spec.kernel.clone(),
        initrd: spec.initrd.clone(),
        ..saved.spec.clone()
    };
    let now = state.vm_with_uuid(&task.uuid).map(spec_of);
    let last_labels = state.backup_owner(&task.uuid).map(|(_, labels)| labels);
    let mut notes = copy_notes::against_copy(&then, now, last_labels, spec);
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
    let copied = then
        .disks
        .iter()
        .filter(|disk| disk.read_only)
        .filter_map(|disk| {
            let (_, copy) = staged(task).into_iter().find(|(slot, _)| *slot == disk.slot)?;
            (copy.name != disk.volume).then(|| format!("{} as {}", disk.volume, copy.name))
        });
    let copied: Vec<String> = copied.collect();
    notes.extend(copy_notes::note(
        Code::SettingChanged,
        "read-only volumes are restored as copies",
        &copied,
    ));
    notes.extend(pool_note(asked, saved, task));
    notes
}

/// Names the volumes that are in neither their previous pool nor the requested one.
fn pool_note(asked: &RestoreVmBackupRequest, saved: &Saved, task: &BackupTask) -> Option<Reason> {
    let moved = staged(task).into_iter().filter_map(|(slot, volume)| {
        let at = saved.spec.disks.iter().position(|disk| disk.slot == slot)?;
        let replaced = task.replaced.iter().find(|old| old.name == volume.name);
        let is_expected = [&replaced.or(saved.vm.volumes.get(at))?.pool, &asked.pool].contains(&&volume.pool);
        (!is_expected).then(|| format!("{} in {}", volume.name, volume.pool))
    });
    let moved: Vec<String> = moved.collect();
    copy_notes::note(Code::SettingChanged, "volumes in another pool", &moved)
}

/// Names the volumes that shrink. Must be called before the task's volumes are installed.
fn size_note(state: &State, task: &BackupTask) -> Option<Reason> {
    let pairs = staged(task).into_iter().filter_map(|(_, filled)| {
        let old = task.replaced.iter().find(|old| old.name == filled.name)?;
        Some((state.volume(&old.name)?, filled))
    });
    copy_notes::shrunk_volumes(pairs).filter(|_| state.feature_level >= COPY_RULES)
}

/// Checks a request that restores only some volumes. `now` is the VM, if the restore is in place.
fn check_chosen_volumes(
    asked: &RestoreVmBackupRequest,
    saved: &Saved,
    now: Option<&Vm>,
) -> Result<(), ApiError> {
    fields::check_count("volumes", asked.volumes.len(), DISKS_MAX)?;
    saved.check_has_volumes(&asked.volumes)?;
    let message = if now.is_none() {
        "volumes replaces disks of the backup's own VM, which must exist, and does not go with new_name; restore the whole VM, or use `ctl backup attach`"
    } else if asked.networks.is_empty() {
        return Ok(());
    } else {
        "volumes restores no NICs; omit networks"
    };
    Err(invalid("volumes", message.to_owned()))
}

fn not_replaceable(vm: &str, volume: &str) -> ApiError {
    let message = format!(
        "{vm} does not have the backup's volume {volume} as a writable disk in a pool; get a copy with `ctl backup attach --volume {volume}`"
    );
    ApiError::new(Code::VolumeNotFound, message).field("volumes")
}

/// Extends a quota's refusal, which advises deleting volumes, with a warning about those that the deleted VM has left.
fn with_kept_volumes(state: &State, saved: &Saved, fault: ApiError) -> ApiError {
    let is_deleted = state.vm_with_uuid(&saved.backup.uuid).is_none();
    if fault.code != Code::QuotaExceeded || !is_deleted {
        return fault;
    }
    let kept = saved.vm.volumes.iter().filter(|then| {
        state
            .volume(&then.name)
            .is_some_and(|now| now.created_ms == then.created_ms)
            && state.vms_with_volume(&then.name).next().is_none()
    });
    let kept: Vec<String> = kept.map(|then| then.name.clone()).collect();
    if kept.is_empty() {
        return fault;
    }
    let message = text![
        &fault,
        ". Prefer a higher limit to deleting these volumes, which have the deleted VM's newest data: ",
        listed(&kept)
    ];
    ApiError::typed(fault.code, message).field(fault.field)
}

impl Tx<'_> {
    pub(crate) fn restore_vm_backup(&mut self, restore: &RestoreVmBackup) -> Applied {
        let asked = restore.asked.clone().unwrap_or_default();
        fields::name("vm", &asked.vm)?;
        if asked.new_name.is_empty() {
            copy_options::check_unused(asked.copy_options.as_ref())?;
        }
        let (saved, left_out) =
            self.own_part_of_backup(restore.source.as_ref(), &asked.volumes, restore.task)?;
        let commit = |tx: &mut Self, task: &BackupTask| -> Applied {
            let mut response = match asked.volumes.is_empty() {
                true => tx.install_vm(&asked, &saved, task),
                false => tx.install_chosen_volumes(&asked, &saved, task),
            }?;
            let notes = tx.cancel_earlier_backups(&task.target, task.number);
            response.notes.extend(notes);
            Ok(response)
        };
        if restore.task != 0 {
            return self.commit_reading(restore.task, commit);
        }
        let task = self.restoring_task(&asked, &saved)?;
        let (name, is_in_place) = (task.restored_vm.clone(), !task.target.is_empty());
        let mut response = self
            .request_reading(task, commit)
            .map_err(|fault| with_kept_volumes(self.state, &saved, fault))?;
        let (_, labels) = self.state.backup_owner(&saved.backup.uuid).unwrap_or_default();
        let disks = SavedDisks::of_backup(&saved.spec, &saved.vm.volumes);
        response.notes.extend(left_out);
        response
            .notes
            .extend(self.note_foreign_disks(disks, &asked.volumes, labels));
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
        let is_partial = !asked.volumes.is_empty();
        if is_partial {
            check_chosen_volumes(asked, saved, now)?;
        }
        if let Some(vm) = now {
            check_replaceable(self.state, vm)?;
        }
        check_name_not_restored(state, "vm", name)?;
        let (mut slots, mut volumes, mut replaced) = (Vec::new(), Vec::<Volume>::new(), Vec::<Volume>::new());
        for (disk, then) in saved.spec.disks.iter().zip(&saved.vm.volumes) {
            let is_skipped = match is_partial {
                true => !asked.volumes.contains(&disk.volume),
                false => {
                    asked.pool.is_empty()
                        && now.is_some_and(|vm| unchanged_volume(state, vm, disk, then).is_some())
                }
            };
            if is_skipped {
                continue;
            }
            let own = now.and_then(|vm| counterpart(state, vm, disk, then));
            let is_new = |own: &Volume| replaced.iter().all(|other| other.name != own.name);
            let may_write =
                |own: &Volume| !own.is_on_export() && (!disk.read_only || is_private_copy(state, own));
            let volume = match own.filter(|own| may_write(own) && is_new(own)) {
                Some(own) => {
                    replaced.push(own.clone());
                    Volume {
                        size_bytes: then.size_bytes,
                        initial_bytes: 0,
                        unplaced: false,
                        ..own.clone()
                    }
                }
                None if is_partial => return Err(not_replaceable(name, &disk.volume)),
                None if disk.uefi_variables => {
                    let wanted = new_variables_name(state, "backup", name, &[])?;
                    Volume {
                        variables_of: name.clone(),
                        ..self.volume_to_fill(&wanted, then, &volumes)
                    }
                }
                None if keeps_identity(asked) => {
                    let origin = Some(origin_of(then)).filter(|origin| uuid::is_valid(origin));
                    let origin = origin.filter(|_| state.feature_level >= VOLUME_ORIGINS);
                    Volume {
                        origin_uuid: origin.unwrap_or_default().to_owned(),
                        ..self.volume_to_fill(&disk.volume, then, &volumes)
                    }
                }
                None => {
                    self.volume_to_fill(&volume_of_clone(state, name, &disk.volume, &[])?, then, &volumes)
                }
            };
            slots.push(disk.slot);
            volumes.push(volume);
        }
        if let Some(vm) = now {
            check_restore_in_place(state, vm, &replaced, !is_partial)?;
        }
        let avoids_cordons = now.is_none() && state.feature_level >= COPY_RULES;
        choose_pools(state, &asked.pool, None, avoids_cordons, &mut volumes)?;
        if !asked.new_name.is_empty() && asked.pool.is_empty() {
            keep_apart(state, saved, &mut volumes)?;
        }
        // Only operators of the whole cluster create images.
        let images = match is_partial || self.is_called_by_team() {
            true => Vec::new(),
            false => images_to_read(state, saved),
        };
        let task = self.reading_task(saved, &slots, volumes, images, asked.allow_damage)?;
        Ok(BackupTask {
            target: now.map(|_| saved.backup.uuid.clone()).unwrap_or_default(),
            restored_vm: name.clone(),
            replaced,
            out_of_reach: now.map(|vm| volumes_out_of_reach(state, vm)).unwrap_or_default(),
            image_hosts: image_hosts(state, &task),
            ..task
        })
    }

    /// Creates or updates the restored VM. A failure may leave the state partly changed.
    fn install_vm(&mut self, asked: &RestoreVmBackupRequest, saved: &Saved, task: &BackupTask) -> Applied {
        let name = task.restored_vm.as_str();
        let now = self.state.vm_with_uuid(&task.target).cloned();
        // The policies of the cluster that took the backup are newer than its rules, as long as that cluster knows the VM.
        let is_foreign =
            self.state.backup_owner(&task.uuid).is_none() || saved.vm.cluster_id != self.state.cluster_id;
        let mut spec = match &now {
            Some(vm) => self.spec_in_place(vm, saved)?,
            None => self.spec_of_new_vm(asked, saved, name)?,
        };
        follow_renamed_limits(self.state, saved, &mut spec);
        let of_images = name_images(self.state, saved, task, &mut spec)?;
        if self.is_called_by_team() {
            check_images_exist(self.state, &spec)?;
        }
        self.settle_cd(now.as_ref(), &mut spec);
        self.connect_nics(asked, saved, &mut spec)?;
        self.keep_volumes(name, |_| true);
        let of_sizes = size_note(self.state, task);
        let names = self.install_volumes(task, &spec.labels)?;
        self.name_disks(now.as_ref(), saved, &names, &mut spec)?;
        let mut notes = keep_excluded(self.state, &saved.vm.excluded, now.as_ref(), &mut spec)?;
        notes.extend(of_images);
        if self.state.feature_level >= COPY_RULES {
            if now.is_none() && keeps_identity(asked) && can_pin(self.state, &spec, &saved.pin) {
                spec.host.clone_from(&saved.pin);
            }
            notes.extend(restore_notes(self.state, asked, saved, task, &spec));
        }
        notes.extend(of_sizes);
        match &now {
            Some(old) => {
                let now_ms = self.now_ms;
                let vm = self.vm_mut(name);
                (vm.spec, vm.disk_order, vm.changed_ms) = (Some(spec), None, now_ms);
                self.forget_lost_volumes(name);
                self.release_replaced_variables(spec_of(old), &task.out_of_reach);
            }
            None if keeps_identity(asked) => self.bring_back(spec, saved, task),
            None => self.insert_vm(spec, self.new_uuid(name), false),
        }
        if keeps_identity(asked) {
            self.renew_generation(task);
            let vm = self.vm_mut(name);
            vm.instance_ms = saved.vm.instance_ms;
            vm.instance_name.clone_from(&saved.vm.instance_name);
            self.note_moved_nics(name, now.as_ref().map_or(&saved.spec, spec_of));
        }
        if is_foreign {
            notes.extend(self.restore_firewall(name, &saved.vm));
        }
        self.keep_volumes(name, |_| true);
        let message = format!(
            "{name} has the disks of backup {} in store {}",
            saved.backup.id, task.store
        );
        self.vm_event(event_kind!("vm.restored"), name, message);
        notes.extend(self.report_zeroed(name, task, &names));
        Ok(CommandResponse { notes, ..applied() })
    }

    /// Replaces the contents of the requested volumes, and leaves the VM's specification as it is.
    fn install_chosen_volumes(
        &mut self,
        asked: &RestoreVmBackupRequest,
        saved: &Saved,
        task: &BackupTask,
    ) -> Applied {
        let name = task.restored_vm.as_str();
        let vm = self.known_vm("vm", name)?;
        check_replaceable(self.state, vm)?;
        let labels = spec_of(vm).labels.clone();
        let of_sizes = size_note(self.state, task);
        let names = self.install_volumes(task, &labels)?;
        self.renew_generation(task);
        let volumes: Vec<String> = names.values().cloned().collect();
        let message = format!(
            "{name} has these volumes of backup {} in store {}: {}",
            saved.backup.id,
            task.store,
            listed(&volumes)
        );
        self.vm_event(event_kind!("vm.restored"), name, message);
        let mut notes = self.report_zeroed(name, task, &names);
        notes.extend(pool_note(asked, saved, task));
        notes.extend(of_sizes);
        Ok(CommandResponse { notes, ..applied() })
    }

    /// Changes the restored VM's generation ID, which tells its guest that it has gone back in time.
    fn renew_generation(&mut self, task: &BackupTask) {
        let generation = self.new_uuid(&format!("generation/{}", task.uuid));
        self.vm_mut(&task.restored_vm).generation = generation;
    }

    fn spec_in_place(&self, vm: &Vm, saved: &Saved) -> Result<VmSpec, ApiError> {
        check_replaceable(self.state, vm)?;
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
        self.apply_copy_options(asked.copy_options.as_ref(), &saved.spec, &mut spec)?;
        if !keeps_identity(asked) {
            forget_identity(&mut spec);
        }
        cloud::check_total_bytes(self.state, &spec, "backup")?;
        Ok(spec)
    }

    /// Backups contain no CD. Ejects a missing CD image, a downloaded image, which may now belong to another team, and one
    /// that the caller may not choose.
    pub(crate) fn settle_cd(&self, now: Option<&Vm>, spec: &mut VmSpec) {
        let scope = || saved_cd_scope(self.state, &spec.cdrom);
        let is_denied = (self.principal.as_ref())
            .is_some_and(|caller| caller.check(self.state, "", Role::Operator, scope).is_err());
        if let Some(now) = now.map(spec_of).filter(|now| now.cdrom == spec.cdrom) {
            spec.cdrom_url.clone_from(&now.cdrom_url);
        } else if is_denied
            || is_download(&spec.cdrom)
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

    /// Creates a stopped VM with the UUID of a deleted one. The VM regains the objects left behind under that UUID.
    pub(crate) fn revive_vm(&mut self, spec: VmSpec, uuid: &str) {
        let name = spec.name.clone();
        self.insert_vm(spec, uuid.to_owned(), false);
        self.regain_references(uuid, &name);
    }

    /// Creates the VM with the UUID from its backup.
    fn bring_back(&mut self, spec: VmSpec, saved: &Saved, task: &BackupTask) {
        self.revive_vm(spec, &task.uuid);
        let knows_health = self.state.feature_level >= BACKUP_HEALTH;
        let record = self.record_mut(task);
        if record.last_good.is_none() {
            if knows_health {
                (record.adopted, record.checked_ms) = (true, 0);
            }
            let is_good = task.zeroed_bytes == 0 && !is_lost(record, &saved.backup.id);
            record.last_good = is_good.then(|| saved.backup.clone());
        }
    }
}

fn check_replaceable(state: &State, vm: &Vm) -> Result<(), ApiError> {
    check_run_not_lost(state, vm)?;
    if vm.deleting || !matches!(vm.state(), VmState::Stopped | VmState::Failed) {
        let remedy = "only a stopped VM can be restored in place: stop it first, or restore the backup as a new VM with `--as NAME`";
        return Err(wrong_vm_state(&spec_of(vm).name, vm, remedy));
    }
    check_free(Intent::SnapshotStopped, "vm", vm)
}
