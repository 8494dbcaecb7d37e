//! Renames VMs and volumes, with everything that refers to them. Events and the audit log keep the old names.
//!
//! Agents remember the highest epoch of each VM name. So a renamed VM continues above the epochs of both names, and its old name
//! is retired like that of a deleted VM. A volume keeps its [stored name](crate::storage::stored_names).

use drover_proto::v1::{RenameVmRequest, RenameVolumeRequest, Snapshot, VmRun, VmSpec, VmState, Volume};
use drover_proto::{ApiError, Code};

use crate::apply::recovery::conflicts::{has_not_resumed, is_unconfirmed};
use crate::apply::{Applied, Tx};
use crate::conflicts::{Intent, check_free, check_no_operation};
use crate::event_kind;
use crate::fields::{self, quoted};
use crate::levels::{RENAMED_SUBJECTS, REPORTED_RUNS, VOLUME_IDENTITIES};
use crate::limits::EPOCH_MAX;
use crate::operations::table::OperationBy;
use crate::state::index::By;
use crate::state::{epoch_of, snapshot_number, spec_of, specs_of};
use crate::storage::snapshots::snapshot_spec;
use crate::storage::stored_names::{free_name, rename_disk};
use crate::storage::volumes::check_at_rest;
use crate::vms::checks::wrong_vm_state;
use crate::vms::uuid::{self, uuid_of};

impl Tx<'_> {
    pub(crate) fn rename_vm(&mut self, asked: &RenameVmRequest) -> Applied {
        let (old, new) = (asked.name.as_str(), asked.new_name.as_str());
        let vm = self.known_vm("name", old)?;
        fields::name("new_name", new)?;
        if self.state.vm(new).is_some() {
            let message = format!("VM {} already exists; choose another name", quoted(new));
            return Err(ApiError::new(Code::VmExists, message).field("new_name"));
        }
        check_free(Intent::Rename, "name", vm)?;
        if !matches!(vm.state(), VmState::Stopped | VmState::Failed) {
            return Err(wrong_vm_state(
                old,
                vm,
                "only a stopped VM can be renamed: stop it first",
            ));
        }
        check_no_operation(self.state, Code::VmState, &format!("vm/{old}"))?;
        let message = format!("{} renamed {old} to {new}", self.caller);
        self.vm_event(event_kind!("vm.renamed"), old, message.clone());
        let used = self.change_vm_name(old, new);
        // Raise the epoch, so that a late report of an earlier VM of this name does not look like a newer run.
        let placement = self.vm_mut(new).placement.get_or_insert_default();
        placement.epoch = placement.epoch.max(used);
        self.vm_event(event_kind!("vm.renamed"), new, message);
        Ok(self.vm_response(new, true))
    }

    /// Renames the VM to an unused name, and returns the highest epoch that a host may have seen under that name.
    fn change_vm_name(&mut self, old: &str, new: &str) -> u64 {
        let snapshots = self.state.snapshots_of(old);
        let snapshots: Vec<u64> = snapshots
            .filter_map(|snapshot| snapshot_number(&snapshot.id))
            .collect();
        let Some(mut vm) = self.state.vms.remove(old) else {
            return 0;
        };
        let uuid = uuid_of(&vm).to_owned();
        self.retire(old, epoch_of(&vm).max(vm.epoch_floor));
        let used = self.claim_name(new);
        vm.epoch_floor = vm.epoch_floor.max(used);
        if vm.instance_name.is_empty() {
            old.clone_into(&mut vm.instance_name);
        }
        for spec in vm.spec.iter_mut().chain(&mut vm.spec_before_restore) {
            new.clone_into(&mut spec.name);
        }
        for name in specs_of(&vm).filter_map(VmSpec::variables_volume) {
            let volume = self.state.volumes.get_mut(name);
            if let Some(volume) = volume.filter(|volume| volume.variables_of == old) {
                new.clone_into(&mut volume.variables_of);
            }
        }
        self.rename_in_creation(old, new, vm.created_ms);
        self.state.vms.insert(new.to_owned(), vm);
        self.rename_references(&uuid, new, snapshots);
        self.rename_in_forwards(old, new);
        self.rename_template(old, new);
        self.state
            .rename_silences(&format!("vm/{old}"), &format!("vm/{new}"));
        for (_, host) in self.state.hosts.tagged(By::Task, "").keys() {
            let Some(drain) = self.drain_mut(host) else {
                continue;
            };
            for entry in drain.vms.iter_mut().filter(|entry| entry.vm == old) {
                new.clone_into(&mut entry.vm);
            }
        }
        used
    }

    /// Renames the VM in the restore that has created it from a backup. That operation knows the VM only by its name.
    fn rename_in_creation(&mut self, old: &str, new: &str, created_ms: u64) {
        if self.state.feature_level < RENAMED_SUBJECTS {
            return;
        }
        let subject = format!("vm/{old}");
        let operations = self.state.operations.values().filter(|operation| {
            (operation.created_ms..=operation.changed_ms).contains(&created_ms)
                && operation.subjects.contains(&subject)
                && operation.vms.iter().all(|then| then.name != old)
        });
        for number in operations.map(|operation| operation.number).collect::<Vec<u64>>() {
            let operation = self.state.operations.get_mut(&number).into_iter();
            let subjects = operation.flat_map(|operation| &mut operation.subjects);
            for own in subjects.filter(|own| **own == subject) {
                *own = format!("vm/{new}");
            }
        }
    }

    /// Gives the new VM `name` what an earlier record with its UUID has left behind, possibly under another name.
    pub(crate) fn regain_references(&mut self, uuid: &str, name: &str) {
        let snapshots = self.state.snapshots();
        let own = snapshots.filter(|snapshot| snapshot_spec(snapshot).uuid == uuid);
        let snapshots: Vec<u64> = own.filter_map(|snapshot| snapshot_number(&snapshot.id)).collect();
        self.rename_references(uuid, name, snapshots);
        self.change_records_of(uuid, |record| {
            (record.deleted_event, record.deleted_ms, record.vm, record.labels) = Default::default();
        });
    }

    /// Renames the VM `uuid` to `new` in `snapshots`, and in the VM's migrations and operations.
    fn rename_references(&mut self, uuid: &str, new: &str, snapshots: Vec<u64>) {
        for number in snapshots {
            let snapshot = self.snapshot_mut(number);
            new.clone_into(&mut snapshot.vm);
            new.clone_into(&mut snapshot.spec.get_or_insert_default().name);
        }
        let migrations = self.state.migrations.iter();
        let migrations = migrations.filter(|(_, migration)| migration.vm_uuid == uuid);
        for number in migrations.map(|(number, _)| *number).collect::<Vec<u64>>() {
            if let Some(migration) = self.state.migrations.get_mut(&number) {
                new.clone_into(&mut migration.vm);
            }
        }
        for (_, number) in self.state.operations.tagged(OperationBy::Vm, uuid).keys() {
            // Only backup operations can still be active after a rename.
            let follows =
                self.state.feature_level >= RENAMED_SUBJECTS || self.state.backups.tasks.contains_key(number);
            let Some(operation) = self.state.operations.get_mut(number) else {
                continue;
            };
            for then in operation.vms.iter_mut().filter(|then| then.uuid == uuid) {
                let old = format!("vm/{}", std::mem::replace(&mut then.name, new.to_owned()));
                if let Some(subject) = operation
                    .subjects
                    .iter_mut()
                    .find(|subject| follows && **subject == old)
                {
                    *subject = format!("vm/{new}");
                }
            }
        }
    }

    /// After a restore of the cluster, renames the VM of a reported run that was renamed after the backup. Returns false if the
    /// run is outdated: it is from before a rename, or a user has acted on its VM since the restore.
    pub(crate) fn follow_rename(&mut self, run: &VmRun) -> bool {
        let desired = run.desired.as_ref().filter(|desired| desired.epoch == run.epoch);
        let uuid = desired
            .and_then(|desired| desired.spec.as_ref())
            .map_or("", |spec| spec.uuid.as_str());
        let namesake = self.state.vm(&run.vm);
        let has_name = namesake.is_some_and(|vm| uuid_of(vm) == uuid);
        if self.state.feature_level < VOLUME_IDENTITIES || !uuid::is_valid(uuid) || has_name {
            return true;
        }
        let Some(vm) = self.state.vms().find(|vm| uuid_of(vm) == uuid) else {
            return true;
        };
        let in_recovery = self.state.recovery.is_some();
        let may_be_outdated = |vm| in_recovery || is_unconfirmed(vm) || has_not_resumed(vm);
        // The name counts as free if the VM recorded under it has no later run and may have been renamed or deleted since.
        let is_name_free = namesake.is_none_or(|other| epoch_of(other) < run.epoch && may_be_outdated(other));
        let is_retired = self
            .state
            .retired
            .get(&run.vm)
            .is_some_and(|last| run.epoch <= *last);
        let is_later = epoch_of(vm) < run.epoch && run.epoch <= EPOCH_MAX && may_be_outdated(vm);
        if !is_later || !is_name_free || is_retired || fields::name("vm", &run.vm).is_err() {
            return false;
        }
        let old = spec_of(vm).name.clone();
        if namesake.is_some() {
            let is_free =
                |name: &str| self.state.vm(name).is_none() && !self.state.retired.contains_key(name);
            let aside = free_name(&run.vm, is_free);
            self.note_unproven_end(&run.vm);
            self.change_vm_name(&run.vm, &aside);
            let message = format!(
                "{} is named {aside} now: another VM got its name after the backup",
                run.vm
            );
            self.vm_event(event_kind!("vm.renamed"), &aside, message);
            if self.state.feature_level >= REPORTED_RUNS {
                self.hold_reported(&aside, "its reported run is from before another VM got its name");
            }
        }
        // The agent knows an earlier run only under the old name.
        self.note_unproven_end(&old);
        self.change_vm_name(&old, &run.vm);
        let message = format!("{old} was renamed to {} after the backup", run.vm);
        self.vm_event(event_kind!("vm.renamed"), &run.vm, message);
        true
    }

    pub(crate) fn rename_volume(&mut self, asked: &RenameVolumeRequest) -> Applied {
        let (old, new) = (asked.name.as_str(), asked.new_name.as_str());
        let mut volume = self.known_volume(old)?.clone();
        fields::name("new_name", new)?;
        if self.state.volume(new).is_some() {
            let message = format!("volume {} already exists; choose another name", quoted(new));
            return Err(ApiError::new(Code::VolumeExists, message).field("new_name"));
        }
        check_at_rest(self.state, &volume)?;
        self.check_snapshots_can_follow(&volume, new)?;
        let users = self.state.vms_with_volume(old);
        for vm in users.map(|vm| spec_of(vm).name.clone()).collect::<Vec<String>>() {
            let disks = &mut self.vm_mut(&vm).spec.get_or_insert_default().disks;
            for disk in disks.iter_mut().filter(|disk| disk.volume == old) {
                rename_disk(disk, new);
            }
        }
        self.rename_in_snapshots(&volume, new);
        set_name(&mut volume, new);
        self.rename_replaced_data(&volume);
        // Each event is added while the volume has the name in its subject, so that it gets the volume's UUID.
        let kind = event_kind!("volume.renamed");
        let message = format!("{} renamed {old} to {new}", self.caller);
        self.event(kind, format!("volume/{old}"), message.clone());
        self.state.volumes.remove(old);
        Ok(self.record_volume(kind, volume, message))
    }

    /// Refuses a new name under which a snapshot could not find the volume.
    pub(crate) fn check_snapshots_can_follow(&self, volume: &Volume, new: &str) -> Result<(), ApiError> {
        let (old, created_ms) = (&volume.name, volume.created_ms);
        let is_this = |then: &Volume| is_saved_as(volume, then);
        // Snapshots identify volumes by name and creation time, so the rename must not make two volumes match.
        let would_confuse = |snapshot: &Snapshot| {
            let has_this = snapshot.volumes.iter().any(is_this);
            let mut volumes = snapshot.volumes.iter();
            volumes.any(|then| then.name == new && (has_this || then.created_ms == created_ms))
        };
        if self.state.snapshots().any(would_confuse) {
            let message = format!(
                "a snapshot contains a deleted volume named {new}, and could not tell it from {old}: delete that snapshot, or choose another name"
            );
            return Err(ApiError::new(Code::VolumeExists, message).field("new_name"));
        }
        Ok(())
    }

    /// Gives the volume its new name in all snapshots.
    pub(crate) fn rename_in_snapshots(&mut self, volume: &Volume, new: &str) {
        let is_this = |then: &Volume| is_saved_as(volume, then);
        let snapshots = self.state.snapshots.iter();
        let snapshots = snapshots.filter(|(_, snapshot)| snapshot.volumes.iter().any(is_this));
        for number in snapshots.map(|(number, _)| *number).collect::<Vec<u64>>() {
            let snapshot = self.snapshot_mut(number);
            let disks = snapshot.spec.iter_mut().flat_map(|spec| &mut spec.disks);
            for (disk, then) in disks.zip(&mut snapshot.volumes) {
                if is_this(then) {
                    rename_disk(disk, new);
                    set_name(then, new);
                }
            }
        }
    }
}

/// Whether a snapshot's record `then` describes this volume.
fn is_saved_as(volume: &Volume, then: &Volume) -> bool {
    then.name == volume.name && then.created_ms == volume.created_ms
}

fn set_name(volume: &mut Volume, name: &str) {
    let stored = volume.stored_as().to_owned();
    volume.set_names(name, &stored);
}
