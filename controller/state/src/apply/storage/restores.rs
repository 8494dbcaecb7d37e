//! Requesting, committing and withdrawing the restore of a snapshot. `crate::storage::snapshots` describes the rules.

use drover_proto::v1::{
    BeginRestoreRequest, CommandResponse, Reason, Restore, RestoreVm, Snapshot, SnapshotMove, SnapshotPhase,
    VmSpec, VmState, Volume,
};
use drover_proto::{ApiError, Code, text};

use super::copy_options;
use super::restore_specs::undo_restored_spec;
use super::snapshots::number_of;
use crate::access::SavedDisks;
use crate::apply::access::templates::template_notes;
use crate::apply::{Applied, Tx};
use crate::conflicts::{Intent, check_free};
use crate::event_kind;
use crate::levels::{COPY_RULES, ID_COUNTER, SAFE_RESTORES};
use crate::networks::forwards::forwards_to;
use crate::reasons::vm_name;
use crate::state::{epoch_of, host_of, occupies, snapshot_number, spec_of};
use crate::storage::restore_pools::{new_pools, requested_pool};
use crate::storage::snapshot_moves::destination_for_restore;
use crate::storage::snapshots;
use crate::vms::copies::{CopyFor, settled_spec};
use crate::vms::copy_notes;

impl Tx<'_> {
    pub(crate) fn restore_vm(&mut self, asked: &RestoreVm) -> Applied {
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
        snapshot.disks_only |= asked.disks_only;
        // A publication covers all disks of its VM.
        let mut notes = match snapshot.clone_team.is_empty() || asked.clone.is_empty() {
            true => self.keep_own_disks(&mut snapshot)?,
            false => Vec::new(),
        };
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
            self.spec_for_clone(asked, &snapshot, &pools)?
        } else if asked.new_addresses {
            let message = "new_addresses is only possible for a new VM: specify its name";
            return Err(ApiError::new(Code::InvalidArgument, message).field("new_addresses"));
        } else {
            copy_options::check_unused(asked.copy_options.as_ref())?;
            self.spec_for_restore(name, &snapshot, &pools)?
        };
        let disks_only = snapshot.disks_only;
        let written = spec.disks.iter().filter(|disk| disks_only && !disk.read_only);
        let written: Vec<String> = written.map(|disk| disk.volume.clone()).collect();
        for volume in written.iter().filter_map(|name| self.state.volume(name)) {
            check_free(Intent::UseVolume, "vm", volume)?;
        }
        notes.extend(self.restore_notes(&snapshot, &spec, clone));
        let number = self.state.next_snapshot;
        self.state.next_snapshot += 1;
        if clone {
            self.create_missing_volumes(&spec, &snapshot, &pools, number);
            self.insert_vm(spec, self.new_uuid(name), !disks_only);
        } else {
            self.withdraw_restore(name);
            self.keep_volumes(name, |_| true);
            self.create_missing_volumes(&spec, &snapshot, &pools, number);
            let can_be_undone = self.state.feature_level >= SAFE_RESTORES;
            let vm = self.vm_mut(name);
            vm.spec_before_restore = vm.spec.replace(spec).filter(|_| can_be_undone);
            vm.desired_running = !disks_only;
            (vm.restarts, vm.shutdown) = (0, 0);
            let next = if disks_only {
                VmState::Stopped
            } else {
                VmState::Pending
            };
            self.set_vm_state(name, next, None);
        }
        // Assign pools to unplaced volumes now, because they get their content before any run places them.
        for name in &written {
            if let Some(volume) = self.state.volumes.get_mut(name)
                && std::mem::take(&mut volume.unplaced)
            {
                snapshots::final_pool(&snapshot).clone_into(&mut volume.pool);
            }
        }
        self.vm_mut(name).restore = Some(Restore {
            number,
            snapshot: snapshot.id.clone(),
            clone,
            disks_only,
            ..Restore::default()
        });
        let message = format!(
            "{} requested to restore {name} from {} of {}",
            self.caller, snapshot.name, snapshot.vm
        );
        self.vm_event(event_kind!("vm.restore"), name, message);
        let mut response = self.vm_response(name, true);
        if let Some(pool) = &destination {
            self.begin_snapshot_move(number_of(&snapshot), pool, number);
            response.snapshot = self.snapshot_response(number_of(&snapshot), true).snapshot;
        }
        Ok(CommandResponse { notes, ..response })
    }

    /// The notes for the operation that restores `snapshot` as `spec`.
    fn restore_notes(&self, snapshot: &Snapshot, spec: &VmSpec, is_clone: bool) -> Vec<Reason> {
        if self.state.feature_level < COPY_RULES {
            return Vec::new();
        }
        if is_clone && !snapshot.clone_team.is_empty() {
            return template_notes(snapshots::snapshot_spec(snapshot), spec);
        }
        let original = self.state.vm_of_snapshot(snapshot);
        let now = original.map(|vm| self.copy_rules(CopyFor::Undo).spec(settled_spec(vm), original));
        let mut notes =
            copy_notes::against_copy(snapshots::snapshot_spec(snapshot), now.as_ref(), None, spec);
        match now {
            Some(now) if is_clone => {
                notes.extend(copy_notes::omitted_forwards(&forwards_to(self.state, &now.name)))
            }
            Some(now) => notes.extend(copy_notes::changes(
                &now,
                spec,
                forwards_to(self.state, &now.name),
            )),
            None => {}
        }
        if !is_clone {
            let written = spec
                .disks
                .iter()
                .zip(&snapshot.volumes)
                .filter(|(disk, _)| !disk.read_only);
            let pairs = written.filter_map(|(disk, saved)| Some((self.state.volume(&disk.volume)?, saved)));
            notes.extend(copy_notes::shrunk_volumes(pairs));
        }
        notes.extend(self.note_foreign_disks(SavedDisks::of_snapshot(snapshot), &[], &spec.labels));
        notes
    }

    /// Creates the volumes of a clone, or the UEFI variables volume of a VM that no longer has one.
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
            let kind = event_kind!("volume.created");
            if self.state.feature_level >= ID_COUNTER {
                self.record_volume(kind, self.with_identity(volume), message);
            } else {
                // The UUID depends on the number of the next event, so old logs need this order.
                self.event(kind, format!("volume/{}", volume.name), message);
                let volume = self.with_identity(volume);
                self.state.volumes.insert(volume.name.clone(), volume);
            }
        }
    }

    /// The commit point of a restore: from this entry on the VM uses the restored volumes, and its VMM may run.
    pub(crate) fn begin_restore(&mut self, begin: &BeginRestoreRequest) -> Applied {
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
        self.commit_restore(name);
        let message = format!("{name} starts from the snapshot with its restored volumes");
        self.vm_event(event_kind!("vm.restored"), name, message);
        Ok(self.vm_response(name, true))
    }

    /// Switches the VM's volumes to the restored contents, and moves the old contents to the trash.
    pub(super) fn commit_restore(&mut self, name: &str) {
        let run = self.vm_mut(name).clone();
        let number = run.restore.as_ref().map_or(0, |restore| restore.number);
        let disks = &spec_of(&run).disks;
        let operation = self.state.stored_operation(&self.state.operation_of_vm(&run));
        let operation = operation.map_or(u64::MAX, |found| found.number);
        for disk in disks.iter().filter(|disk| !disk.read_only) {
            let Some(mut volume) = snapshots::volume_for_run(self.state, &run, &disk.volume) else {
                continue;
            };
            volume.initialized = true;
            if let Some(before) = self.state.volumes.insert(disk.volume.clone(), volume)
                && before.content_id != number
            {
                self.trash_replaced_content(&before);
            }
        }
        let notes = self.cancel_earlier_backups(&spec_of(&run).uuid, operation);
        if !notes.is_empty()
            && let Some(stored) = self.state.operations.get_mut(&operation)
        {
            stored.notes.extend(notes);
        }
        let generation = crate::vms::uuid::generation_of(self.state, &run);
        let vm = self.vm_mut(name);
        vm.generation = generation;
        (vm.restore, vm.spec_before_restore, vm.restored) = (None, None, number);
        // The disks have the snapshot's order.
        vm.disk_order = None;
        self.forget_lost_volumes(name);
        if let Some(restore) = &run.restore {
            self.release_snapshot(restore);
        }
        if let Some(before) = &run.spec_before_restore {
            self.release_replaced_variables(before, &[]);
            self.note_moved_nics(name, before);
        }
    }

    /// Cancels a restore that has not begun: reverts the VM's specification, and removes the data created for it.
    pub(crate) fn withdraw_restore(&mut self, name: &str) {
        let rules = self.copy_rules(CopyFor::Undo);
        let vm = self.vm_mut(name);
        let Some(restore) = vm.restore.take() else { return };
        let (disks, shown) = (spec_of(vm).disks.clone(), vm_name(vm));
        undo_restored_spec(rules, vm);
        self.abort_move_for(&restore);
        self.release_snapshot(&restore);
        for disk in disks.iter().filter(|disk| !disk.read_only) {
            let Some(volume) = self.state.volume(&disk.volume).cloned() else {
                continue;
            };
            self.remove_content(&volume, restore.number);
            if volume.content_id == restore.number {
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
                self.event(
                    event_kind!("volume.deleted"),
                    format!("volume/{}", disk.volume),
                    message,
                );
                self.state.volumes.remove(&disk.volume);
            }
        }
    }

    /// Wakes any operation that waits to delete the snapshot, which the restore no longer needs.
    pub(crate) fn release_snapshot(&mut self, restore: &Restore) {
        if let Some(number) = snapshot_number(&restore.snapshot) {
            self.state.snapshots.touch(number);
        }
    }
}

fn phase_name(phase: SnapshotPhase) -> String {
    phase
        .as_str_name()
        .trim_start_matches("SNAPSHOT_PHASE_")
        .to_lowercase()
}
