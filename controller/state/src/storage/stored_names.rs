//! Translates between the names of volumes and their stored names.
//!
//! A rename touches no data: a volume keeps the name of its folder or RBD images (its stored name), the only name that
//! agents know. Names are translated in messages to and from agents. A folder has one fencing token, so stored names
//! must be unique: a new volume gets a numbered stored name if its name is taken.

use std::collections::BTreeMap;

use drover_proto::v1::job::Work;
use drover_proto::v1::{Snapshot, VmDesired, VmDisk, VmRun, Volume, backup_job};

use crate::limits::NAME_BYTES_MAX;
use crate::state::State;
use crate::state::backups::TaskBy;
use crate::state::index::By;
use crate::state::trash::TrashBy;
use crate::vms::serials::serial_of;

/// `name` if it is free, or else the first free one of `name-2`, `name-3` and so on.
pub(crate) fn free_name(name: &str, is_free: impl Fn(&str) -> bool) -> String {
    let (mut free, mut number) = (name.to_owned(), 1_u64);
    while !is_free(&free) {
        number += 1;
        let suffix = format!("-{number}");
        let start = name.get(..NAME_BYTES_MAX - suffix.len()).unwrap_or(name);
        free = format!("{start}{suffix}");
    }
    free
}

impl State {
    /// The volume whose stored name (the name that agents use) is `stored`.
    pub fn stored_volume(&self, stored: &str) -> Option<&Volume> {
        let same = self.volume(stored).filter(|volume| volume.stored_name.is_empty());
        same.or_else(|| self.volumes.find(By::StoredName, stored).next())
    }

    /// Translates the stored name `stored` to the volume's name. Returns an unused name if no volume matches.
    pub(crate) fn name_for_stored(&self, stored: &str) -> String {
        match self.stored_volume(stored) {
            Some(volume) => volume.name.clone(),
            None => free_name(stored, |name| self.volume(name).is_none()),
        }
    }

    pub(crate) fn free_stored_name(&self, name: &str) -> String {
        free_name(name, |stored| self.is_stored_name_free(stored))
    }

    /// Whether no volume, no restore of a backup and no entry of the trash has this stored name.
    pub(crate) fn is_stored_name_free(&self, stored: &str) -> bool {
        self.stored_volume(stored).is_none()
            && self.backups.count(TaskBy::StoredName, stored) == 0
            && self.trash.tagged(TrashBy::StoredName, stored).is_empty()
    }

    /// Translates the stored volume names in an agent's reported `run` to the cluster's volume names.
    pub(crate) fn run_from_agent(&self, run: &VmRun) -> VmRun {
        let mut run = run.clone();
        let Some(desired) = &mut run.desired else {
            return run;
        };
        let mut names: BTreeMap<String, String> = BTreeMap::new();
        for volume in &mut desired.volumes {
            let stored = volume.name.clone();
            let known = self.stored_volume(&stored);
            let is_free =
                |name: &str| self.volume(name).is_none() && names.values().all(|other| other != name);
            let name = match known {
                Some(known) => known.name.clone(),
                None => names
                    .get(&stored)
                    .cloned()
                    .unwrap_or_else(|| free_name(&stored, is_free)),
            };
            // Older agents omit the volume's UUID.
            if let Some(known) =
                known.filter(|known| known.created_ms == volume.created_ms && volume.uuid.is_empty())
            {
                volume.uuid.clone_from(&known.uuid);
            }
            volume.set_names(&name, &stored);
            names.insert(stored, name);
        }
        let disks = desired.spec.iter_mut().flat_map(|spec| &mut spec.disks);
        let moved = desired
            .migration
            .iter_mut()
            .flat_map(|migration| &mut migration.disks);
        for volume in disks
            .map(|disk| &mut disk.volume)
            .chain(moved.map(|disk| &mut disk.volume))
        {
            if let Some(name) = names.get(volume.as_str()) {
                volume.clone_from(name);
            }
        }
        run
    }
}

/// Changes the name of a disk's volume. The guest keeps seeing the same serial number.
pub(crate) fn rename_disk(disk: &mut VmDisk, volume: &str) {
    if !disk.uefi_variables {
        disk.serial = serial_of(disk).to_owned();
    }
    volume.clone_into(&mut disk.volume);
}

/// Replaces volume names with stored names in a VM's desired state.
pub(crate) fn vm_for_agent(mut desired: VmDesired) -> VmDesired {
    let volumes = &desired.volumes;
    let stored = |name: &str| {
        let volume = volumes.iter().find(|volume| volume.name == name)?;
        Some(volume.stored_name.clone()).filter(|stored| !stored.is_empty())
    };
    for disk in desired.spec.iter_mut().flat_map(|spec| &mut spec.disks) {
        if let Some(name) = stored(&disk.volume) {
            rename_disk(disk, &name);
        }
    }
    for disk in desired
        .migration
        .iter_mut()
        .flat_map(|migration| &mut migration.disks)
    {
        if let Some(name) = stored(&disk.volume) {
            disk.volume = name;
        }
    }
    desired.volumes.iter_mut().for_each(Volume::use_stored_name);
    let source = desired
        .restore
        .as_mut()
        .and_then(|restore| restore.source.as_mut());
    desired
        .snapshot
        .iter_mut()
        .chain(source)
        .for_each(use_stored_names);
    desired
}

/// Replaces volume names with stored names in a snapshot.
pub(crate) fn use_stored_names(snapshot: &mut Snapshot) {
    let disks = snapshot.spec.iter_mut().flat_map(|spec| &mut spec.disks);
    for (disk, volume) in disks.zip(&mut snapshot.volumes) {
        if !volume.stored_name.is_empty() {
            rename_disk(disk, &volume.stored_name);
            volume.use_stored_name();
        }
    }
}

/// Replaces volume names with stored names in a job.
pub(crate) fn work_for_agent(mut work: Work) -> Work {
    match &mut work {
        Work::ImageImport(volume) | Work::VolumeMove(volume) | Work::VolumeGrowth(volume) => {
            volume.use_stored_name()
        }
        Work::Transfer(transfer) => transfer.volume.iter_mut().for_each(Volume::use_stored_name),
        Work::DiskSnapshot(snapshot) => use_stored_names(snapshot),
        Work::DiskRestore(restore) => {
            restore.source.iter_mut().for_each(use_stored_names);
            let volumes = restore.disks.iter_mut().flat_map(|disk| &mut disk.volume);
            volumes.for_each(Volume::use_stored_name);
        }
        Work::Backup(job) => match &mut job.work {
            Some(backup_job::Work::Take(take)) => take.volumes.iter_mut().for_each(Volume::use_stored_name),
            Some(backup_job::Work::Read(read)) => {
                let volumes = read.disks.iter_mut().flat_map(|disk| &mut disk.volume);
                volumes.for_each(Volume::use_stored_name);
            }
            Some(backup_job::Work::Maintain(_)) | None => {}
        },
        // A removal already uses the stored name.
        Work::Removal(_) => {}
    }
    work
}
