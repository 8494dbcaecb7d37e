//! The volumes that are filled from a backup, and their attachment to a VM.
//!
//! ```text
//!   request ── trial of the commit ──> a job fills new contents ──> one entry gives them all to the VM
//!                                         └── failure or cancellation ──> the contents are removed
//! ```
//!
//! Until the commit, only the backup task records the volumes, so a failure needs no other rollback.

use std::collections::BTreeMap;

use drover_proto::v1::backup_job::Work;
use drover_proto::v1::{
    AttachDisk, AttachVmBackup, BackupTask, CommandResponse, ReadBackup, ReadBackupDisk, Reason, VmDisk,
    Volume,
};
use drover_proto::{ApiError, Code};

use crate::access::SavedDisks;
use crate::apply::{Applied, Tx};
use crate::backups::pools::choose_pools;
use crate::backups::saved::Saved;
use crate::backups::tasks::{check_possible, new_task};
use crate::event_kind;
use crate::fields::{self, invalid};
use crate::hosts::has_pool;
use crate::levels::{SAVED_VOLUME_OWNERS, VOLUME_ORIGINS};
use crate::limits::VOLUMES_MAX;
use crate::state::backups::{TaskBy, staged, store_of};
use crate::state::{host_of, occupies, spec_of};
use crate::storage::clone_names::volume_of_clone;
use crate::storage::stored_names::free_name;
use crate::storage::variables::boot_volume;
use crate::vms::uuid::uuid_of;

impl Tx<'_> {
    /// A new volume with the size and pool of `then`, named `wanted`, with a numeric suffix if that name is taken.
    pub(super) fn volume_to_fill(&self, wanted: &str, then: &Volume, earlier: &[Volume]) -> Volume {
        let state = &*self.state;
        let is_free = |name: &str| {
            let is_staged =
                state.backups.count(TaskBy::Volume, name) + state.backups.count(TaskBy::StoredName, name) > 0;
            let is_stored = state.feature_level < VOLUME_ORIGINS && state.stored_volume(name).is_some();
            let is_known = state.volume(name).is_some() || is_stored;
            !is_staged && !is_known && earlier.iter().all(|other| other.name != name)
        };
        let mut volume = self.new_volume(Volume {
            name: free_name(wanted, is_free),
            pool: then.pool.clone(),
            size_bytes: then.size_bytes,
            ..Volume::default()
        });
        // A volume whose name the trash reserves gets a numbered stored name, which an earlier volume may have too.
        let is_unused = |stored: &str| earlier.iter().all(|other| other.stored_as() != stored);
        if !is_unused(volume.stored_as()) {
            let name = volume.name.clone();
            volume.set_names(
                &name,
                &free_name(&name, |stored| {
                    is_unused(stored) && state.is_stored_name_free(stored)
                }),
            );
        }
        volume
    }

    /// The task that fills the volumes from the disks in `slots`, and creates `images`.
    pub(super) fn reading_task(
        &self,
        saved: &Saved,
        slots: &[u32],
        volumes: Vec<Volume>,
        images: Vec<ReadBackupDisk>,
        allow_damage: bool,
    ) -> Result<BackupTask, ApiError> {
        let backup = &saved.backup;
        let store = store_of(self.state.backup_store("store", &backup.store)?);
        let disks = slots.iter().zip(volumes).map(|(slot, volume)| ReadBackupDisk {
            slot: *slot,
            volume: Some(volume),
            image: String::new(),
        });
        let read = ReadBackup {
            backup: backup.id.clone(),
            generation: backup.generation,
            disks: disks.chain(images).collect(),
            allow_damage,
        };
        Ok(new_task(self.state, &store.name, &backup.uuid, Work::Read(read)))
    }

    /// Begins the task if its commit would succeed now.
    pub(super) fn request_reading(
        &mut self,
        task: BackupTask,
        commit: impl FnOnce(&mut Self, &BackupTask) -> Applied,
    ) -> Applied {
        check_possible(self.state, &task)?;
        let (state, effects) = (self.state.clone(), self.effects.len());
        let trial = self.within_quotas(|tx| commit(tx, &task));
        *self.state = state;
        self.effects.truncate(effects);
        trial?;
        self.request_task(task)
    }

    /// Atomically commits a task whose volumes have been written.
    pub(super) fn commit_reading(
        &mut self,
        number: u64,
        commit: impl FnOnce(&mut Self, &BackupTask) -> Applied,
    ) -> Applied {
        let Some(task) = self
            .state
            .backups
            .tasks
            .get(&number)
            .filter(|task| task.filled)
            .cloned()
        else {
            let message = format!("operation o{number} has not filled its volumes");
            return Err(ApiError::new(Code::Internal, message));
        };
        check_possible(self.state, &task)?;
        let (state, effects) = (self.state.clone(), self.effects.len());
        self.state.backups.tasks.remove(&number);
        let response = commit(self, &task);
        if response.is_err() {
            *self.state = state;
            self.effects.truncate(effects);
        }
        response
    }

    /// Puts the task's volumes into the state for a VM with these labels. Returns their names by the slots in the backup.
    pub(super) fn install_volumes(
        &mut self,
        task: &BackupTask,
        labels: &[String],
    ) -> Result<BTreeMap<u32, String>, ApiError> {
        let volumes = staged(task);
        let added = volumes.len().saturating_sub(task.replaced.len());
        if self.state.volumes.len() + added > VOLUMES_MAX {
            let message = format!("the cluster can have at most {VOLUMES_MAX} volumes; delete some first");
            return Err(invalid("backup", message));
        }
        self.check_team_volumes("backup", labels, added)?;
        let mut names = BTreeMap::new();
        for (slot, filled) in volumes {
            if !self.state.hosts().any(|host| has_pool(host, &filled.pool)) {
                let message = format!("no host has pool {} any more; try again", filled.pool);
                return Err(ApiError::new(Code::PoolNotFound, message).field("pool"));
            }
            let is_replaced = task.replaced.iter().any(|then| then.name == filled.name);
            let name = match self.state.volume(&filled.name).filter(|_| is_replaced).cloned() {
                Some(old) => self.replace_content(task, old, filled),
                None => self.add_filled_volume(filled.clone(), labels)?,
            };
            names.insert(slot, name);
        }
        Ok(names)
    }

    /// Emits an event for each of the volumes `names` that had unreadable parts, and returns the same texts as notes.
    pub(super) fn report_zeroed(
        &mut self,
        vm: &str,
        task: &BackupTask,
        names: &BTreeMap<u32, String>,
    ) -> Vec<Reason> {
        let mut notes = Vec::new();
        for (slot, name) in names {
            let own = task.zeroed.iter().filter(|range| range.slot == *slot);
            let ranges: Vec<String> = own
                .map(|range| format!("{}+{}", range.offset, range.length))
                .collect();
            if ranges.is_empty() {
                continue;
            }
            let message = format!(
                "volume {name} has zeros in place of unreadable data, within these ranges (offset+length in bytes): {}",
                ranges.join(", ")
            );
            notes.push(ApiError::new(Code::RangeZeroed, message.as_str()).to_reason());
            self.vm_event(event_kind!("backup.restored_with_damage"), vm, message);
        }
        notes
    }

    fn replace_content(&mut self, task: &BackupTask, old: Volume, filled: &Volume) -> String {
        self.release_replaced_content(&old, &task.out_of_reach);
        let name = old.name.clone();
        let volume = Volume {
            pool: filled.pool.clone(),
            size_bytes: filled.size_bytes,
            content_id: filled.content_id,
            initial_bytes: 0,
            initialized: true,
            unplaced: false,
            provisional_copy: false,
            move_in_backup: 0,
            ..old
        };
        self.state.volumes.insert(name.clone(), volume);
        name
    }

    fn add_filled_volume(&mut self, mut volume: Volume, labels: &[String]) -> Result<String, ApiError> {
        let stored = volume.stored_as().to_owned();
        if self.state.stored_volume(&stored).is_some() {
            let message = format!("the data of {stored} was adopted as another volume meanwhile; try again");
            return Err(ApiError::new(Code::VolumeExists, message));
        }
        // A user may have taken the volume's name meanwhile, but not its stored name.
        let name = free_name(&volume.name, |name| self.state.volume(name).is_none());
        volume.set_names(&name, &stored);
        volume.initialized = true;
        if self.is_called_by_team() {
            // This makes a read-only copy count towards the team's quota too.
            volume.kept_for = labels.to_vec();
        }
        let message = format!("{} created {name} from a backup", self.caller);
        self.record_volume(event_kind!("volume.created"), volume, message);
        Ok(name)
    }

    pub(crate) fn attach_vm_backup(&mut self, attach: &AttachVmBackup) -> Applied {
        let asked = attach.asked.clone().unwrap_or_default();
        let commit = |tx: &mut Self, task: &BackupTask| tx.attach_filled(&asked.to, task);
        if attach.task != 0 {
            if self.state.feature_level >= SAVED_VOLUME_OWNERS {
                self.own_part_of_backup(attach.source.as_ref(), &asked.volumes, attach.task)?;
            }
            return self.commit_reading(attach.task, commit);
        }
        fields::name("vm", &asked.vm)?;
        let (saved, left_out) = self.own_part_of_backup(attach.source.as_ref(), &asked.volumes, 0)?;
        let to = self.known_vm("to", &asked.to)?;
        saved.check_has_volumes(&asked.volumes)?;
        let pool = boot_volume(self.state, spec_of(to)).map(|volume| volume.pool.clone());
        let (mut slots, mut volumes) = (Vec::new(), Vec::new());
        for (disk, then) in saved.spec.disks.iter().zip(&saved.vm.volumes) {
            if asked.volumes.contains(&disk.volume) || asked.volumes.is_empty() && !disk.uefi_variables {
                let name = volume_of_clone(self.state, &asked.to, &disk.volume, &[])?;
                let mut volume = self.volume_to_fill(&name, then, &volumes);
                volume.pool = pool.clone().unwrap_or_default();
                slots.push(disk.slot);
                volumes.push(volume);
            }
        }
        if volumes.is_empty() {
            return Err(invalid("backup", "the backup has no disk to attach".to_owned()));
        }
        let host = occupies(to).then(|| host_of(to));
        choose_pools(self.state, &asked.pool, host, false, &mut volumes)?;
        let task = BackupTask {
            target: uuid_of(to).to_owned(),
            ..self.reading_task(&saved, &slots, volumes, Vec::new(), asked.allow_damage)?
        };
        let disks = SavedDisks::of_backup(&saved.spec, &saved.vm.volumes);
        let exposed = self.note_foreign_disks(disks, &asked.volumes, &spec_of(to).labels);
        let mut response = self.request_reading(task, commit)?;
        response.notes.extend(left_out.into_iter().chain(exposed));
        Ok(response)
    }

    /// Attaches the restored copies, writable so that the guest can replay their journals. Serial numbers derive from
    /// the volume names. The response contains the VM and one entry in `answers` per volume.
    fn attach_filled(&mut self, to: &str, task: &BackupTask) -> Applied {
        let labels = spec_of(self.known_vm("to", to)?).labels.clone();
        let mut answers = Vec::new();
        let names = self.install_volumes(task, &labels)?;
        let notes = self.report_zeroed(to, task, &names);
        for volume in names.into_values() {
            answers.push(CommandResponse {
                volume: self.state.volume(&volume).cloned().map(Box::new),
                ..CommandResponse::default()
            });
            let disk = VmDisk {
                volume,
                ..VmDisk::default()
            };
            let attach = AttachDisk {
                vm: to.to_owned(),
                disk: Some(disk),
            };
            let response = self.attach_disk(&attach).map_err(|fault| fault.field("to"))?;
            // The attachment would have to move the volume first.
            if response.volume.is_some() {
                let message = format!("{to} has moved to a host without the pool of the copies; try again");
                return Err(ApiError::new(Code::PoolNotFound, message).field("to"));
            }
        }
        Ok(CommandResponse {
            answers,
            notes,
            ..self.vm_response(to, true)
        })
    }
}
