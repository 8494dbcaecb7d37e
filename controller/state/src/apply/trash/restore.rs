//! Brings entries of the trash back. Only records change, so a restore needs no host and takes effect at once.
//!
//! Anything may have happened since the deletion. So a VM passes the checks of a new VM with the same specification.

use drover_proto::v1::{
    AddPortForwardRequest, BackedUpForward, CreateVmRequest, Reason, RestoreFromTrashRequest, Role,
    StoredTrashEntry, TrashEntry, TrashKind, TrashedVm, VmSpec, Volume,
};
use drover_proto::{ApiError, Code, rpc, text};

use super::answer;
use crate::access::Scoped;
use crate::apply::backups::reassign_addresses;
use crate::apply::vms::boot::add_variables;
use crate::apply::vms::protection::check_data;
use crate::apply::{Applied, Tx};
use crate::conflicts::{check_name_not_restored, check_not_being_restored};
use crate::dependents::snapshot_reads;
use crate::event_kind;
use crate::fields::{self, invalid};
use crate::limits::VOLUMES_MAX;
use crate::networks::addresses::place_of;
use crate::networks::forwards::port_text;
use crate::state::backups::TaskBy;
use crate::state::trash::{id_of, name_of};
use crate::state::{State, spec_of};
use crate::storage::images::check_images_exist;
use crate::storage::stored_names::{free_name, rename_disk};
use crate::storage::volumes::{check_at_rest, check_disks};
use crate::vms::cloud;
use crate::vms::copy_notes::note;
use crate::vms::restore_waits::{CONFIRM, until_strays_end};
use crate::vms::slots::assign_slots;

/// What a restore has done so far.
#[derive(Default)]
struct Restored {
    entries: Vec<TrashEntry>,
    notes: Vec<Reason>,
}

/// Refuses a restore while a guest from before a cluster restore may run as the VM, or write to the data.
fn check_no_unknown_runs(state: &State) -> Result<(), ApiError> {
    let stray = state.hosts.iter().find(|(_, host)| !host.stray_runs.is_empty());
    let message = match stray {
        _ if state.awaits_confirmation() => {
            format!(
                "the entry may be in use on a machine that the restored cluster has not heard from. {CONFIRM}"
            )
        }
        Some((host, _)) => format!(
            "entries of the trash cannot be restored {}",
            until_strays_end(host)
        ),
        None => return Ok(()),
    };
    Err(ApiError::new(Code::Recovering, message))
}

fn name_taken(code: Code, what: &str, name: &str) -> ApiError {
    let message = format!(
        "{what} {name} already exists: rename it, or restore the entry with `--as NAME` (REST: `new_name`)"
    );
    ApiError::new(code, message).field("new_name")
}

impl Tx<'_> {
    pub(crate) fn restore_from_trash(&mut self, asked: &RestoreFromTrashRequest) -> Applied {
        let entries = self.entries_named(&asked.name)?.into_iter();
        let newest = entries.max_by_key(|entry| (entry.vm.is_some(), entry.number));
        let entry = newest.cloned().unwrap_or_default();
        let name = fields::non_empty_or(&asked.new_name, name_of(&entry));
        fields::name("new_name", name)?;
        check_no_unknown_runs(self.state)?;
        let (state, effects) = (self.state.clone(), self.effects.len());
        let mut restored = Restored::default();
        let outcome = match (&entry.vm, &entry.volume) {
            (Some(trashed), _) => self.restore_trashed_vm(&entry, trashed, name, &mut restored),
            (None, Some(then)) if self.state.same_volume(then).is_some() => {
                self.restore_replaced_content(&entry, &asked.new_name, &mut restored)
            }
            (None, _) => self.restore_trashed_volume(&entry, name, &mut restored),
        };
        if outcome.is_err() {
            *self.state = state;
            self.effects.truncate(effects);
        }
        outcome.map(|()| answer(restored.entries, restored.notes))
    }

    /// Removes the entry without its data, because its object exists again as `name`.
    fn take_from_trash(&mut self, entry: &StoredTrashEntry, name: &str, restored: &mut Restored) {
        restored.entries.push(TrashEntry {
            name: name.to_owned(),
            ..self.state.trash_entry_for_client(entry)
        });
        self.state.trash.remove(&entry.number);
    }

    /// A writer generation above the fencing token, which later contents in the same folder may have raised.
    fn generation_after_trash(&self, volume: &Volume) -> u64 {
        self.next_writer_generation(volume)
            .max(self.first_writer_generation())
    }

    fn restore_trashed_volume(
        &mut self,
        entry: &StoredTrashEntry,
        name: &str,
        restored: &mut Restored,
    ) -> Result<(), ApiError> {
        let then = entry.volume.clone().unwrap_or_default();
        if self.state.volume(name).is_some() {
            return Err(name_taken(Code::VolumeExists, "volume", name));
        }
        if self.state.stored_volume(then.stored_as()).is_some() {
            let message = format!(
                "other data in the folder of {} was adopted as a volume; delete that volume first",
                id_of(entry)
            );
            return Err(ApiError::new(Code::VolumeInUse, message).field("name"));
        }
        if self.state.volumes.len() >= VOLUMES_MAX {
            let message = format!("the cluster has {VOLUMES_MAX} volumes, the maximum; delete one first");
            return Err(invalid("name", message));
        }
        self.check_team_volumes("name", &entry.labels, 1)?;
        if name != then.name {
            self.check_snapshots_can_follow(&then, name)?;
            self.rename_in_snapshots(&then, name);
        }
        let mut volume = Volume {
            writer_generation: self.generation_after_trash(&then),
            kept_for: entry.labels.clone(),
            ..then.clone()
        };
        volume.set_names(name, then.stored_as());
        self.take_from_trash(entry, name, restored);
        let message = format!(
            "{} restored {name} from the trash entry {}",
            self.caller,
            id_of(entry)
        );
        self.record_volume(event_kind!("volume.restored"), volume, message);
        Ok(())
    }

    /// Gives a volume its earlier content again. The current content goes to the trash, so this can be undone too.
    fn restore_replaced_content(
        &mut self,
        entry: &StoredTrashEntry,
        new_name: &str,
        restored: &mut Restored,
    ) -> Result<(), ApiError> {
        let then = entry.volume.clone().unwrap_or_default();
        let now = self.state.same_volume(&then).cloned().unwrap_or_default();
        let (id, name) = (id_of(entry), now.name.as_str());
        if !new_name.is_empty() && new_name != name {
            let message = format!(
                "{id} is earlier data of volume {name}, and can only take the place of its current data, which then goes to the trash; omit `--as` (REST: `new_name`)"
            );
            return Err(invalid("new_name", message));
        }
        self.check_content_replaceable(&now)?;
        if then.pool != now.pool {
            let message = format!(
                "{name} is in pool {} again, which has this data; `ctl volume move {name} --pool {}` moves it back",
                then.pool, now.pool
            );
            restored
                .notes
                .push(ApiError::new(Code::SettingChanged, message).to_reason());
        }
        let volume = Volume {
            pool: then.pool,
            size_bytes: then.size_bytes,
            initial_bytes: then.initial_bytes,
            content_id: then.content_id,
            initialized: true,
            unplaced: false,
            provisional_copy: false,
            move_in_backup: 0,
            writer_generation: self.generation_after_trash(&now),
            ..now.clone()
        };
        self.take_from_trash(entry, name, restored);
        let message = format!("{} gave {name} the data of the trash entry {id}", self.caller);
        self.record_volume(event_kind!("volume.restored"), volume, message);
        self.trash_replaced_content(&now);
        if let Some(vm) = self.state.find_user(name, "", |writes| writes) {
            // A new generation ID tells the guest that it has gone back in time.
            let (vm, seed) = (spec_of(vm).name.clone(), format!("generation/{id}"));
            self.vm_mut(&vm).generation = self.new_uuid(&seed);
        }
        Ok(())
    }

    /// Refuses a protected volume, and one that a VM, a snapshot or an operation needs as it is.
    fn check_content_replaceable(&self, volume: &Volume) -> Result<(), ApiError> {
        let (state, name) = (&*self.state, volume.name.as_str());
        check_data(state, volume, "given its earlier data").map_err(|fault| fault.field("name"))?;
        check_at_rest(state, volume)?;
        for vm in state.vms_with_volume(name) {
            check_not_being_restored(state, "name", vm)?;
        }
        let message = if state.backups.count(TaskBy::Volume, name) > 0 {
            format!("a backup is being restored into volume {name}; wait for it, or cancel it")
        } else if state
            .snapshots()
            .any(|snapshot| snapshot_reads(state, snapshot, name))
        {
            format!("snapshots need volume {name} unchanged; delete them first")
        } else {
            return Ok(());
        };
        Err(ApiError::new(Code::VolumeInUse, message).field("name"))
    }

    fn restore_trashed_vm(
        &mut self,
        entry: &StoredTrashEntry,
        trashed: &TrashedVm,
        name: &str,
        restored: &mut Restored,
    ) -> Result<(), ApiError> {
        let then = trashed.vm.clone().unwrap_or_default();
        let mut spec = VmSpec {
            name: name.to_owned(),
            ..spec_of(&then).clone()
        };
        self.check_vm_can_return(trashed, &spec)?;
        self.take_from_trash(entry, name, restored);
        assign_slots(&mut spec);
        let lost = self.restore_disks(trashed, &mut spec, restored)?;
        self.drop_missing_settings(&mut spec, restored);
        self.check_like_new_vm(&spec)?;
        let nics = spec.nics.clone();
        let is_team = self.is_called_by_team();
        reassign_addresses(self.state, &mut spec, is_team).map_err(|fault| fault.field("name"))?;
        let changed = nics.iter().zip(&spec.nics).filter(|(old, new)| old != new);
        let changed = changed.map(|(old, new)| {
            format!(
                "{} ({}) is {} ({})",
                old.mac,
                place_of(old),
                new.mac,
                place_of(new)
            )
        });
        let title = "NICs with other addresses, because theirs are no longer available";
        restored
            .notes
            .extend(note(Code::SettingChanged, title, &Vec::from_iter(changed)));
        let variables = add_variables(self.state, &mut spec)?;
        self.create_variables(name, variables);
        let uuid = spec.uuid.clone();
        self.revive_vm(spec, &uuid);
        let vm = self.vm_mut(name);
        (vm.instance_ms, vm.instance_name) = (then.instance_ms, then.instance_name);
        (vm.generation, vm.disk_order) = (then.generation, then.disk_order);
        vm.lost_volumes = [then.lost_volumes, lost].concat();
        self.explain_lost_volumes(name);
        self.keep_volumes(name, |_| true);
        self.restore_forwards(name, &trashed.forwards, restored);
        let message = format!(
            "{} restored {name} from the trash entry {}",
            self.caller,
            id_of(entry)
        );
        self.vm_event(event_kind!("vm.restored"), name, message);
        Ok(())
    }

    fn check_vm_can_return(&self, trashed: &TrashedVm, spec: &VmSpec) -> Result<(), ApiError> {
        let name = spec.name.as_str();
        if trashed.is_stopping {
            let message = "the VM is still stopping; restore it when `ctl vm list` no longer shows it";
            return Err(ApiError::new(Code::VmState, message).field("name"));
        }
        if self.state.vm_with_uuid(&spec.uuid).is_some() {
            let message = "the VM exists again, because it was restored from a backup; delete that VM first";
            return Err(ApiError::new(Code::VmExists, message).field("name"));
        }
        if self.state.vm(name).is_some() {
            return Err(name_taken(Code::VmExists, "VM", name));
        }
        self.check_new_name("new_name", name)?;
        check_name_not_restored(self.state, "new_name", name)
    }

    /// Gives each disk its volume, from the trash if need be. Removes the disks whose volumes are gone, and returns their names.
    fn restore_disks(
        &mut self,
        trashed: &TrashedVm,
        spec: &mut VmSpec,
        restored: &mut Restored,
    ) -> Result<Vec<String>, ApiError> {
        let (mut lost, mut reset) = (Vec::new(), Vec::new());
        for (mut disk, then) in std::mem::take(&mut spec.disks).into_iter().zip(&trashed.volumes) {
            let mut entries = self.state.trash_of_volume(then).into_iter();
            let deleted = entries
                .rfind(|entry| entry.kind() != TrashKind::ReplacedDisk)
                .cloned();
            if let Some(entry) = deleted.filter(|_| self.state.same_volume(then).is_none()) {
                if !self.has_role_for(Role::Operator, &entry) {
                    let message = format!(
                        "volume {} has had another owner since; an operator of the whole cluster can restore the VM",
                        disk.volume
                    );
                    return Err(ApiError::new(Code::Denied, message).field("name"));
                }
                let name = free_name(name_of(&entry), |name| self.state.volume(name).is_none());
                self.restore_trashed_volume(&entry, &name, restored)?;
            }
            match self.state.same_volume(then) {
                Some(now) => {
                    if now.name != disk.volume {
                        rename_disk(&mut disk, &now.name);
                    }
                    spec.disks.push(disk);
                }
                None if disk.uefi_variables => reset.push(disk.volume),
                None => lost.push(disk.volume),
            }
        }
        let title =
            "disks that no longer exist; the VM starts after you attach or detach volumes of these names";
        restored.notes.extend(note(Code::SettingOmitted, title, &lost));
        let title = "UEFI variables that no longer exist, and start with their defaults";
        restored.notes.extend(note(Code::SettingChanged, title, &reset));
        Ok(lost)
    }

    /// Removes the pin to a removed host, and a CD that is gone.
    fn drop_missing_settings(&self, spec: &mut VmSpec, restored: &mut Restored) {
        let mut missing = Vec::new();
        if !spec.host.is_empty() && self.state.host(&spec.host).is_none() {
            missing.push(format!("the pin to {}", std::mem::take(&mut spec.host)));
        }
        let cd = spec.cdrom.clone();
        self.settle_cd(None, spec);
        if spec.cdrom != cd {
            spec.cdrom_url.clear();
            missing.push(format!("the CD {cd}"));
        }
        restored
            .notes
            .extend(note(Code::SettingOmitted, "left out", &missing));
    }

    fn check_like_new_vm(&self, spec: &VmSpec) -> Result<(), ApiError> {
        let state = &*self.state;
        let with_context = |fault: ApiError, remedy: &str| {
            let message = text![format!("{} cannot be restored: ", spec.name), &fault, remedy];
            ApiError::typed(fault.code, message).field("name")
        };
        let request = CreateVmRequest {
            spec: Some(spec.clone()),
            ..CreateVmRequest::default()
        };
        let scope = || rpc::CreateVm::scope(&request, state);
        let principal = self.principal.as_ref();
        principal
            .map_or(Ok(()), |caller| {
                caller.check(state, "RestoreFromTrash", Role::Operator, scope)
            })
            .and_then(|()| self.check_selectors_kept("name", &[], &spec.labels))
            .map_err(|fault| with_context(fault, "; an operator of the whole cluster can restore it"))?;
        if let Some(nic) = spec.nics.iter().find(|nic| state.network(&nic.network).is_none()) {
            let message = format!("network {} not found", nic.network);
            return Err(with_context(
                ApiError::new(Code::NetworkNotFound, message),
                "; create it first",
            ));
        }
        check_images_exist(state, spec).map_err(|fault| with_context(fault, "; import the image first"))?;
        check_disks(state, spec).map_err(|fault| with_context(fault, ""))?;
        cloud::check_total_bytes(state, spec, "name")
    }

    /// Opens the VM's ports again, if they are free and the caller may forward ports.
    fn restore_forwards(&mut self, vm: &str, forwards: &[BackedUpForward], restored: &mut Restored) {
        let mut omitted = Vec::new();
        for then in forwards {
            let mut forward = then.forward.clone().unwrap_or_default();
            vm.clone_into(&mut forward.vm);
            let shown = format!("{} of {}", port_text(forward.udp, forward.port), then.network);
            let request = AddPortForwardRequest {
                network: then.network.clone(),
                forward: Some(forward),
                ..AddPortForwardRequest::default()
            };
            if self.is_called_by_team() || self.add_port_forward(&request).is_err() {
                omitted.push(shown);
            }
        }
        let title = "port forwards that were not restored, and that an operator of the whole cluster can add";
        restored.notes.extend(note(Code::SettingOmitted, title, &omitted));
    }
}
