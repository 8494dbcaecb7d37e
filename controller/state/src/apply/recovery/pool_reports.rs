//! Adopts the pools' contents after a restore of the cluster: volumes that were created, resized, moved, restored from a
//! snapshot or deleted after the backup. Only records change; nothing is removed from a pool.
//!
//! A volume keeps the content that its record names as long as that file exists: another file may be the copy for a
//! snapshot restore that never began. The exception is a file that has had a writer since the backup, because the recorded file is
//! then in the trash. A newer file in another pool may be the copy of a move that was never committed, so
//! it is used only if it has had a later writer, or if the recorded file is gone. The UUID beside a file tells a volume that has
//! moved from one that was created again.

use std::collections::BTreeSet;

use drover_proto::v1::{
    HostRuns, PoolFile, PoolVolume, RestoredBackup, SnapshotCopy, SnapshotPhase, Vm, VmDisk, Volume,
};

use super::conflicts::{has_not_resumed, is_unconfirmed};
use crate::apply::Tx;
use crate::event_kind;
use crate::fields;
use crate::levels::{TRASH, UNHEARD_MOVES, VOLUME_IDENTITIES};
use crate::limits::{EPOCH_MAX, RESTORE_GAP, VOLUMES_MAX};
use crate::state::{State, snapshot_number, spec_of};
use crate::storage::local_pools::is_local;
use crate::storage::snapshot_moves::check_not_read;
use crate::vms::uuid;

/// Content ids at or above this value are creation times in microseconds. Lower ids are snapshot restore numbers.
pub(crate) const CREATION_IDS_MIN: u64 = 1_000_000_000_000;

const DELETED: &str = "it was deleted after the backup";

/// The difference between a pool's files and a volume's record.
enum Finding {
    Changed(Box<Volume>),
    Deleted,
}

/// When the file's volume was created, Unix milliseconds; `None` if it is from a snapshot.
fn created_ms(file: &PoolFile) -> Option<u64> {
    (file.content_id >= CREATION_IDS_MIN).then_some(file.content_id / 1_000)
}

/// The folder's files created after the backup, the most likely current file first: the file of the newest volume, or
/// else of the earliest snapshot restore, because a later restore would have removed that file when it began.
fn newer_files<'a>(found: &'a PoolVolume, backup: &RestoredBackup) -> Vec<&'a PoolFile> {
    let is_newer = |file: &&PoolFile| match created_ms(file) {
        Some(created_ms) => created_ms > backup.made_ms,
        None => file.content_id >= backup.first_restore,
    };
    let mut files: Vec<&PoolFile> = found.files.iter().filter(is_newer).filter(is_valid).collect();
    files.sort_by_key(|file| (std::cmp::Reverse(created_ms(file)), file.content_id));
    files
}

fn is_valid(file: &&PoolFile) -> bool {
    fields::volume_bytes("size_bytes", file.size_bytes).is_ok()
}

fn has_volume(vm: &Vm, volume: &str) -> bool {
    spec_of(vm).disks.iter().any(|disk| disk.volume == volume)
}

impl State {
    /// Drops the parts of a host's pool report that the state already has; all hosts of a pool report the same files.
    pub fn keep_pool_news(&self, runs: &mut HostRuns) {
        if self.feature_level < VOLUME_IDENTITIES {
            for file in runs.volumes.iter_mut().flat_map(|found| &mut found.files) {
                file.identity = None;
            }
        }
        runs.snapshot_copies
            .retain(|copy| self.moved_snapshot(copy).is_some());
        let files = runs.volumes.iter().flat_map(|found| &found.files);
        let restores = files.filter(|file| created_ms(file).is_none());
        let last = restores.fold(runs.last_snapshot, |last, file| last.max(file.content_id));
        let is_news = self.restored_backup.is_some() && last >= self.next_snapshot;
        runs.last_snapshot = if is_news { last } else { 0 };
        let left = self.left_folders(runs);
        // A volume's empty old folder is evidence that the volume has moved.
        let has_left = |found: &PoolVolume| self.is_left(found) && left.contains(&found.name);
        (runs.volumes).retain(|found| has_left(found) || self.finding(found, &left).is_some());
    }

    /// The snapshot's number, if a move after the backup created this copy. All complete copies are equal, and only the
    /// newest copy can have survived all moves.
    fn moved_snapshot(&self, copy: &SnapshotCopy) -> Option<u64> {
        let backup = self
            .restored_backup
            .filter(|_| self.feature_level >= VOLUME_IDENTITIES)?;
        let snapshot = self.snapshot(&copy.id)?;
        // Bound the copy number after the recovery, because higher numbers may belong to moves begun since the restore.
        let end = match self.recovery.is_some() {
            true => CREATION_IDS_MIN,
            false => backup.first_restore.saturating_add(backup.gap),
        };
        let is_newer =
            (backup.first_restore..end).contains(&copy.number) && copy.number > snapshot.copy_number;
        let is_idle = snapshot.phase() == SnapshotPhase::Ready
            && snapshot.moving.is_none()
            && check_not_read(self, snapshot).is_ok();
        let is_removed = self
            .removals
            .contains_key(&(format!("snapshot/{}", copy.id), copy.number));
        snapshot_number(&copy.id)
            .filter(|_| is_newer && is_idle && !is_removed && fields::name("pool", &copy.pool).is_ok())
    }

    /// The file that the folder's last writer had, if the hosts have recorded that. The others may be in the trash.
    fn last_written<'a>(&self, found: &'a PoolVolume) -> Option<&'a PoolFile> {
        let is_last = |file: &&PoolFile| file.writer_generation == found.writer_generation;
        let last = found.files.iter().filter(is_valid).find(is_last);
        last.filter(|file| self.feature_level >= TRASH && file.writer_generation != 0)
    }

    /// Whether the UUID stored with the file is the volume's UUID.
    fn is_file_of(&self, file: &PoolFile, volume: &Volume) -> bool {
        file.identity
            .as_ref()
            .is_some_and(|identity| identity.uuid == uuid::of_volume(self, volume))
    }

    /// The record for a file that replaces the content of `before`.
    fn volume_of_file(&self, found: &PoolVolume, file: &PoolFile, before: &Volume) -> Volume {
        let stored_uuid = file.identity.as_ref().map(|identity| identity.uuid.clone());
        let own_uuid = created_ms(file).is_none().then(|| before.uuid.clone());
        let mut volume = Volume {
            uuid: stored_uuid
                .filter(|uuid| uuid::is_valid(uuid))
                .or(own_uuid)
                .unwrap_or_default(),
            pool: found.pool.clone(),
            size_bytes: file.size_bytes,
            created_ms: created_ms(file).unwrap_or(before.created_ms),
            initialized: true,
            content_id: file.content_id,
            writer_generation: found.writer_generation.max(before.writer_generation),
            ..Volume::default()
        };
        if self.is_file_of(file, before) {
            (volume.created_ms, volume.kept_for) = (before.created_ms, before.kept_for.clone());
            (volume.protected, volume.origin_uuid) = (before.protected, before.origin_uuid.clone());
        }
        volume.set_names(&self.name_for_stored(&found.name), &found.name);
        volume
    }

    /// The volumes that are reported in another pool and whose recorded file is missing from the report.
    fn left_folders(&self, runs: &HostRuns) -> BTreeSet<String> {
        let is_elsewhere = |found: &&PoolVolume| {
            let known = self.stored_volume(&found.name);
            !found.files.is_empty() && known.is_some_and(|known| known.pool != found.pool)
        };
        let elsewhere = runs.volumes.iter().filter(is_elsewhere);
        let elsewhere: BTreeSet<&String> = elsewhere.map(|found| &found.name).collect();
        let left = runs.volumes.iter().filter(|found| self.is_left(found));
        let left = left.filter(|found| elsewhere.contains(&found.name));
        left.map(|found| found.name.clone()).collect()
    }

    /// Whether all hosts that have `pool` have identical sets of pools.
    fn hosts_have_same_pools(&self, pool: &str) -> bool {
        let specs = self.hosts().filter_map(|host| host.spec.as_ref());
        let sets = specs
            .map(|spec| &spec.pools)
            .filter(|pools| pools.iter().any(|has| has == pool));
        sets.collect::<BTreeSet<_>>().len() <= 1
    }

    /// Whether `found` is the volume's recorded folder and is now empty.
    fn is_left(&self, found: &PoolVolume) -> bool {
        let known = self.stored_volume(&found.name);
        found.files.is_empty() && known.is_some_and(|known| known.pool == found.pool)
    }

    /// Whether the copy that a reported run was making has replaced the run's file. The run never heard of the commit.
    pub(super) fn has_missed_move(&self, reported: &Volume) -> bool {
        let (known, moving) = (self.volume(&reported.name), reported.moving.as_ref());
        self.feature_level >= UNHEARD_MOVES
            && known.zip(moving).is_some_and(|(known, moving)| {
                known.content_id == moving.content_id && known.content_id != reported.content_id
            })
    }

    /// Compares a reported folder with its volume's record. `left` is the result of [`State::left_folders`].
    fn finding(&self, found: &PoolVolume, left: &BTreeSet<String>) -> Option<Finding> {
        let backup = self.restored_backup.as_ref()?;
        let in_recovery = self.recovery.is_some();
        let generation = Some(found.writer_generation).filter(|generation| *generation <= EPOCH_MAX)?;
        let written = self.last_written(found);
        let mut newer = newer_files(found, backup);
        newer.sort_by_key(|file| Some(*file) != written);
        let of_file = |file: &PoolFile, before: &Volume| self.volume_of_file(found, file, before);
        let Some(known) = self.stored_volume(&found.name) else {
            // After the recovery, an unknown file may belong to a volume that a user deleted with `--keep-data`.
            let is_named = [&found.name, &found.pool].map(|name| fields::name("name", name).is_ok());
            let fits = in_recovery && is_named == [true; 2] && self.volumes.len() < VOLUMES_MAX;
            let file = newer.first().filter(|_| fits)?;
            let unknown = Volume {
                created_ms: backup.made_ms,
                ..Volume::default()
            };
            return Some(Finding::Changed(Box::new(of_file(file, &unknown))));
        };
        let is_used_since = !in_recovery && known.writer_generation > backup.generation_floor;
        if known.is_on_export() || is_used_since || known.moving.is_some() {
            return None;
        }
        // The report of a running VM is authoritative for the content of its volumes.
        let is_reported = |vm: &Vm| !is_unconfirmed(vm) && has_volume(vm, &known.name);
        let may_replace = || !in_recovery || !self.vms_with_volume(&known.name).any(is_reported);
        // A move, or a restore from a VM's backup, was filling this file when the cluster was saved.
        let of_move = |file: &&PoolFile| file.content_id == known.move_in_backup && file.content_id != 0;
        let of_move = found.files.iter().filter(is_valid).find(of_move);
        if known.pool != found.pool {
            let file = newer.first().copied().or(of_move)?;
            let is_written = generation > known.writer_generation;
            let is_newer_copy =
                known.provisional_copy && created_ms(file).is_some() && file.content_id > known.content_id;
            let has_moved = is_written || is_newer_copy || left.contains(&found.name);
            let volume = Volume {
                provisional_copy: !is_written,
                ..of_file(file, known)
            };
            let is_named = fields::name("pool", &found.pool).is_ok();
            // A paused run may not have heard of the move that removed its file.
            let is_paused = |vm: &Vm| !is_reported(vm) || has_not_resumed(vm);
            let is_unheard = self.feature_level >= UNHEARD_MOVES
                && known.initialized
                && left.contains(&found.name)
                && self.vms_with_volume(&known.name).all(is_paused);
            return (has_moved && is_named && (is_unheard || may_replace()))
                .then(|| Finding::Changed(Box::new(volume)));
        }
        // A volume deleted with `--keep-data` leaves its file next to the file of a new volume of the same name.
        let is_successor =
            |file: &&PoolFile| created_ms(file).is_some() && file.content_id > known.content_id;
        let successor = match written {
            Some(file) => Some(file).filter(|file| file.content_id != known.content_id),
            None => newer.first().copied().filter(|file| is_successor(file)),
        };
        let successor = successor.filter(|_| generation > known.writer_generation);
        let mut files = found
            .files
            .iter()
            .filter(is_valid)
            .filter(|_| successor.is_none());
        if let Some(file) = files.find(|file| file.content_id == known.content_id) {
            let volume = Volume {
                size_bytes: file.size_bytes.max(known.size_bytes),
                // A file that a VM has used has a fencing token, and an import is complete once its file exists.
                initialized: known.initialized || generation >= known.writer_generation,
                importing: false,
                reason: None,
                provisional_copy: known.provisional_copy && generation <= known.writer_generation,
                writer_generation: generation.max(known.writer_generation),
                ..known.clone()
            };
            return (volume != *known).then(|| Finding::Changed(Box::new(volume)));
        }
        let is_deleted = in_recovery && known.initialized && found.files.is_empty();
        // Assume a deletion only if the volume cannot have moved to a pool that the reporting host lacks.
        let is_deleted =
            is_deleted && self.hosts_have_same_pools(&known.pool) && !is_local(self, &known.pool);
        let finding = match successor.or(newer.first().copied()).or(of_move) {
            Some(file) => Finding::Changed(Box::new(of_file(file, known))),
            None if is_deleted => Finding::Deleted,
            None => return None,
        };
        may_replace().then_some(finding)
    }
}

impl Tx<'_> {
    pub(super) fn adopt_pools(&mut self, runs: &HostRuns) {
        if (self.state.next_snapshot..CREATION_IDS_MIN).contains(&runs.last_snapshot) {
            self.state.next_snapshot = runs.last_snapshot + RESTORE_GAP;
        }
        let mut outdated = BTreeSet::new();
        let mut left = self.state.left_folders(runs);
        // Folders with files come first, so that a volume that has moved is not taken for deleted.
        let (empty, filled): (Vec<_>, Vec<_>) = runs.volumes.iter().partition(|found| found.files.is_empty());
        for found in filled.into_iter().chain(empty) {
            match self.state.finding(found, &left) {
                Some(Finding::Changed(volume)) => {
                    left.remove(&found.name);
                    let (name, generation) = (volume.name.clone(), volume.writer_generation);
                    let before = self.adopt_file(*volume, found);
                    let notes_moves = self.state.feature_level >= UNHEARD_MOVES;
                    let is_outdated = |before: Volume| {
                        before.writer_generation < generation || notes_moves && before.pool != found.pool
                    };
                    if before.is_some_and(is_outdated) {
                        outdated.insert(name);
                    }
                }
                Some(Finding::Deleted) => {
                    let name = self.state.name_for_stored(&found.name);
                    self.forget_volume(&name);
                }
                None => {}
            }
        }
        self.supersede_users(&outdated, "");
        for copy in &runs.snapshot_copies {
            if let Some(number) = self.state.moved_snapshot(copy) {
                let snapshot = self.snapshot_mut(number);
                (snapshot.pool, snapshot.copy_number) = (copy.pool.clone(), copy.number);
                let message = format!(
                    "{} of {} was moved to pool {} after the backup",
                    snapshot.name, snapshot.vm, copy.pool
                );
                self.snapshot_event(event_kind!("snapshot.moved"), number, message);
            }
        }
    }

    /// Replaces the volume's record, and returns the previous one.
    fn adopt_file(&mut self, volume: Volume, found: &PoolVolume) -> Option<Volume> {
        let (name, content, size_bytes) = (&volume.name.clone(), volume.content_id, volume.size_bytes);
        let before = self.state.volumes.insert(name.clone(), volume);
        self.state.removals.remove(&(found.name.clone(), content));
        let backup = self.state.restored_backup.unwrap_or_default();
        let other = newer_files(found, &backup)
            .into_iter()
            .find(|file| file.content_id != content);
        let is_own = |before: &Volume| {
            let mut files = found.files.iter();
            files.any(|file| file.content_id == content && self.state.is_file_of(file, before))
        };
        let has_moved = content >= CREATION_IDS_MIN
            && before
                .as_ref()
                .is_some_and(|before| before.content_id != content && is_own(before));
        // Keep a UEFI variables volume attached, because its VM might not boot without it.
        let stores_variables = |vm: &Vm| spec_of(vm).variables_volume() == Some(name.as_str());
        let is_variables = self.state.vms_with_volume(name).any(stores_variables);
        let is_unmarked = found
            .files
            .iter()
            .any(|file| file.content_id == content && file.identity.is_none());
        let keeps_variables = is_variables && is_unmarked && self.state.feature_level >= VOLUME_IDENTITIES;
        let mut changes = Vec::new();
        match &before {
            None => changes.push("was created after the backup".to_owned()),
            Some(before)
                if before.pool == found.pool
                    && before.content_id != content
                    && before.move_in_backup == content
                    && content != 0 =>
            {
                changes.push("was restored from a VM's backup after the cluster was saved".to_owned());
            }
            Some(_) if has_moved => changes.push("was moved there after the backup".to_owned()),
            // The volume was either moved or recreated. A recreated volume must not stay attached to the old VMs.
            Some(before) if before.pool != found.pool => {
                if !is_variables {
                    self.detach_lost_volume(
                        name,
                        "it was moved, or deleted and created again, after the backup",
                    );
                }
                changes.push(format!(
                    "was moved from pool {} after the backup, or deleted and created again; a stopped VM may need it attached again",
                    before.pool
                ));
            }
            Some(before)
                if before.content_id != content && keeps_variables && content >= CREATION_IDS_MIN =>
            {
                changes.push(
                    "was moved away and back, or deleted and created again, after the backup".to_owned(),
                );
            }
            Some(before) if before.content_id != content && content >= CREATION_IDS_MIN => {
                self.detach_lost_volume(name, DELETED);
                changes.push("was deleted and created again after the backup".to_owned());
            }
            Some(before) if before.content_id != content => {
                changes.push("was restored from a snapshot or created again after the backup".to_owned());
            }
            Some(before) if before.size_bytes != size_bytes => {
                changes.push(format!(
                    "was resized to {} MiB after the backup",
                    size_bytes >> 20
                ));
            }
            Some(_) => {}
        }
        changes.extend(other.map(|file| format!("has an unused file data-{}.raw", file.content_id)));
        if !changes.is_empty() {
            let message = format!("{name} in pool {} {}", found.pool, changes.join(", and "));
            self.event(event_kind!("volume.adopted"), format!("volume/{name}"), message);
        }
        before
    }

    /// Detaches a volume that may have been deleted after the backup from the VMs known only from the backup.
    fn detach_lost_volume(&mut self, name: &str, why: &str) {
        let users = self
            .state
            .vms_with_volume(name)
            .filter(|vm| is_unconfirmed(vm) && has_volume(vm, name));
        let users: Vec<String> = users.map(|vm| spec_of(vm).name.clone()).collect();
        for vm in users {
            let is_lost = |disk: &VmDisk| disk.volume == name;
            self.remove_devices(&vm, is_lost, |_| false, why);
        }
    }

    /// Removes the record of a volume that was deleted with its content after the backup.
    fn forget_volume(&mut self, name: &str) {
        self.detach_lost_volume(name, DELETED);
        let message = format!("{name} was deleted after the backup");
        self.event(event_kind!("volume.deleted"), format!("volume/{name}"), message);
        self.state.volumes.remove(name);
    }
}
