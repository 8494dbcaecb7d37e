//! Finds deleted and overwritten data, data that stays without a user, and VMs that stop.
//!
//! Deleting a running VM and restoring a snapshot take effect only with a host's report. Their effects are found at the
//! request, whose result the user sees, and not again later.

mod backups;
mod runs;

use std::collections::BTreeSet;

use drover_proto::v1::command::Kind;
use drover_proto::v1::{
    DataName, SideEffectKind, Snapshot, SnapshotPhase, StoredTrashEntry, Vm, VmDisk, Volume,
};

use super::{Change, Found, vm_subject};
use crate::dependents::snapshot_reads;
use crate::fields::listed;
use crate::operations::table::is_client_driven;
use crate::state::index::By;
use crate::state::trash::{id_of, trashed_spec};
use crate::state::{State, spec_of, specs_of};
use crate::storage::trash_space::REPLACED_DATA_IS_TRASHED;
use crate::storage::volumes::{has_content, is_out_of_reach};
use crate::vms::left_behind::{is_temporary, left_behind};

/// The subjects of each effect.
#[derive(Default)]
struct Data {
    deleted: Vec<String>,
    trashed: Vec<String>,
    abandoned: Vec<String>,
    overwritten: Vec<String>,
    unrestorable: Vec<String>,
    /// The volumes, as they were, whose replaced content stays in its pool.
    replaced: Vec<Volume>,
    detached: Vec<String>,
    left: Vec<String>,
}

pub(super) fn find(change: Change<'_>, found: &mut Found) {
    let mut data = Data::default();
    for name in change.after.volumes.changed_keys() {
        if let Some(old) = change.before.volume(name) {
            data.compare_volume(change, old);
        }
    }
    for number in change.after.snapshots.changed_keys() {
        if let Some(old) = change.before.snapshots.get(number) {
            data.compare_snapshot(change, old, change.after.snapshots.get(number));
        }
    }
    for (old, new) in change.vms() {
        match (old, new) {
            (Some(old), _) if old.deleting || is_provisional(change.before, &vm_subject(old)) => {}
            (Some(old), Some(new)) if !new.deleting => data.compare_disks(change, old, new),
            (Some(old), _) if new.is_some() || change.after.vm_with_uuid(&spec_of(old).uuid).is_none() => {
                data.note_deleted_vm(change, old);
            }
            _ => {}
        }
        if let Some(new) = new {
            data.note_new_writes(change, old, new);
        }
    }
    data.note_backup_restores(change);
    data.report(change, found);
    find_given_up_trash(change, found);
    find_unerased(change, found);
    find_ceph_loss(change, found);
    backups::find(change, found);
    runs::find(change, found);
}

fn volume_subject(name: &str) -> String {
    format!("volume/{name}")
}

fn snapshot_subject(snapshot: &Snapshot) -> String {
    format!("snapshot/{}/{}", snapshot.vm, snapshot.name)
}

/// Whether an import or a validation has created the object, and may remove it again.
fn is_provisional(state: &State, subject: &str) -> bool {
    state.operations_on(subject).any(is_client_driven)
}

/// Whether the command asks for this very change of the volume.
fn is_named(change: Change<'_>, volume: &str) -> bool {
    match change.command {
        Some(Kind::DeleteVolume(delete)) => delete.name == volume,
        Some(Kind::AdoptVolume(adopt)) => adopt.name == volume,
        Some(Kind::DetachDisk(detach)) => detach.volume == volume,
        _ => false,
    }
}

fn removes_host(change: Change<'_>) -> bool {
    matches!(change.command, Some(Kind::RemoveHost(_)))
}

fn has_disk(vm: &Vm, volume: &str) -> bool {
    spec_of(vm).disks.iter().any(|disk| disk.volume == volume)
}

/// The volume, if it exists and no VM has it or is going to keep it.
fn unused_volume<'a>(state: &'a State, name: &str) -> Option<&'a Volume> {
    let is_used = state
        .vms_with_volume(name)
        .any(|vm| !vm.deleting && has_disk(vm, name));
    state.volume(name).filter(|_| !is_used)
}

impl Data {
    fn compare_volume(&mut self, change: Change<'_>, old: &Volume) {
        let Change { before, after, .. } = change;
        let subject = volume_subject(&old.name);
        // A rename keeps the stored name.
        let mut successors = after
            .volume(&old.name)
            .into_iter()
            .chain(after.stored_volume(old.stored_as()));
        let new = successors.find(|new| new.created_ms == old.created_ms);
        let moving = old.moving.as_ref();
        let has_same_data = |new: &Volume| {
            new.content_id == old.content_id || moving.is_some_and(|copy| copy.content_id == new.content_id)
        };
        if new.is_some_and(has_same_data) || is_named(change, &old.name) {
            return;
        }
        let is_in_trash = after.is_in_trash(old.stored_as(), old.content_id);
        let is_removed = is_in_trash
            || after
                .removals
                .contains_key(&(old.stored_as().to_owned(), old.content_id));
        if new.is_none() && !is_removed && removes_host(change) {
            return self.abandoned.push(subject);
        }
        let is_unfinished_copy = moving.is_some_and(|copy| !copy.copy_of.is_empty());
        let is_announced = before
            .vms_with_volume(&old.name)
            .any(|vm| vm.deleting || vm.restore.is_some());
        if !has_content(old) || is_unfinished_copy || is_announced || is_provisional(before, &subject) {
            return;
        }
        match new {
            None if is_in_trash => self.trashed.push(subject),
            None => self.deleted.push(subject),
            Some(_) if is_removed => self.overwritten.push(subject),
            Some(_) => self.replaced.push(old.clone()),
        }
    }

    fn compare_snapshot(&mut self, change: Change<'_>, old: &Snapshot, new: Option<&Snapshot>) {
        let is_ready = |snapshot: &Snapshot| snapshot.phase() == SnapshotPhase::Ready;
        if !is_ready(old)
            || new.is_some_and(is_ready)
            || matches!(change.command, Some(Kind::DeleteSnapshot(_)))
            || is_temporary(change.before, old)
            || is_provisional(change.before, &format!("snapshot/{}", old.id))
        {
            return;
        }
        match removes_host(change) {
            true => self.abandoned.push(snapshot_subject(old)),
            false => self.deleted.push(snapshot_subject(old)),
        }
    }

    fn compare_disks(&mut self, change: Change<'_>, old: &Vm, new: &Vm) {
        let number = |vm: &Vm| vm.restore.as_ref().map(|restore| restore.number);
        let begins_restore = new.restore.is_some() && number(old) != number(new);
        if begins_restore {
            let written = spec_of(new).disks.iter().filter(|disk| !disk.read_only);
            let written = written.filter_map(|disk| change.after.volume(&disk.volume));
            let filled = written.filter(|volume| has_content(volume));
            self.overwritten
                .extend(filled.map(|volume| volume_subject(&volume.name)));
        }
        for disk in &spec_of(old).disks {
            // A user has asked for a detach that was pending.
            if disk.detach_revision != 0 || has_disk(new, &disk.volume) || is_named(change, &disk.volume) {
                continue;
            }
            let Some(volume) = unused_volume(change.after, &disk.volume) else {
                continue;
            };
            let is_doomed = begins_restore && disk.uefi_variables && !is_out_of_reach(change.after, volume);
            if !is_doomed {
                self.detached.push(volume_subject(&volume.name));
            } else if has_content(volume) && change.after.trash_retention_ms() > 0 {
                self.trashed.push(volume_subject(&volume.name));
            } else if has_content(volume) {
                self.deleted.push(volume_subject(&volume.name));
            }
        }
    }

    /// Notes the volumes that a newly requested restore of a backup replaces. Its commit finds the same effect, which is merged.
    fn note_backup_restores(&mut self, change: Change<'_>) {
        let (before, after) = (&change.before.backups.tasks, &change.after.backups.tasks);
        let added = after
            .changed_keys()
            .filter(|number| !before.contains_key(*number));
        for task in added.filter_map(|number| after.get(number)) {
            let lost = task
                .replaced
                .iter()
                .filter(|volume| has_content(volume) && !task.out_of_reach.contains(&volume.name));
            self.overwritten
                .extend(lost.map(|volume| volume_subject(&volume.name)));
        }
    }

    fn note_deleted_vm(&mut self, change: Change<'_>, vm: &Vm) {
        let Change { before, after, .. } = change;
        let variables = spec_of(vm)
            .variables_volume()
            .and_then(|name| before.volume(name));
        let variables = variables.filter(|volume| has_content(volume));
        let is_this =
            |entry: &StoredTrashEntry| trashed_spec(entry).is_some_and(|spec| spec.uuid == spec_of(vm).uuid);
        let mut changed = after
            .trash
            .changed_keys()
            .filter_map(|number| after.trash.get(number));
        let list = if changed.any(is_this) {
            &mut self.trashed
        } else {
            &mut self.deleted
        };
        list.extend(variables.map(|volume| volume_subject(&volume.name)));
        let left = left_behind(before, vm).unwrap_or_default();
        let volumes = left.volumes.iter().filter_map(|name| unused_volume(after, name));
        self.left
            .extend(volumes.map(|volume| volume_subject(&volume.name)));
        let snapshots = left.snapshots.iter().filter_map(|id| after.snapshot(id));
        let ready = snapshots.filter(|snapshot| snapshot.phase() == SnapshotPhase::Ready);
        self.left.extend(ready.map(snapshot_subject));
    }

    /// Notes the snapshots that need the present data of a volume to which the VM can now write.
    fn note_new_writes(&mut self, change: Change<'_>, old: Option<&Vm>, new: &Vm) {
        let before = change.before;
        // Also a renamed VM has no old record, but its volumes had a writer before.
        let is_new_write = |disk: &&VmDisk| {
            let mut known = old.into_iter().flat_map(specs_of).flat_map(|spec| &spec.disks);
            !disk.read_only
                && known.all(|known| known.volume != disk.volume || known.read_only)
                && before.volume(&disk.volume).is_some_and(has_content)
                && before.find_user(&disk.volume, "", |writes| writes).is_none()
        };
        for disk in spec_of(new).disks.iter().filter(is_new_write) {
            let readers = before
                .snapshots()
                .filter(|snapshot| snapshot_reads(before, snapshot, &disk.volume));
            self.unrestorable.extend(readers.map(snapshot_subject));
        }
    }

    fn report(self, change: Change<'_>, found: &mut Found) {
        use SideEffectKind::{DataDeleted, DataKept};
        found.add(DataDeleted, self.deleted, "This data is deleted too.");
        found.add(DataDeleted, self.trashed, "This data goes to the trash.");
        found.add(
            DataDeleted,
            self.abandoned,
            "The cluster gives this data up with the host, whose disks are not erased. VMs that lose a disk start again after you restore them, or detach that disk.",
        );
        found.add(
            DataDeleted,
            self.overwritten,
            match change.after.trash_retention_ms() {
                0 => "The restore replaces the data of these volumes.",
                _ => REPLACED_DATA_IS_TRASHED,
            },
        );
        found.add(
            DataDeleted,
            self.unrestorable,
            "These snapshots need the volume unchanged, and cannot be restored once it has a writer. `ctl volume export --snapshot` still exports their own disks.",
        );
        let place = |old: &Volume| {
            format!(
                "{} in pool {}",
                DataName::of_content(old.stored_as(), old.content_id),
                old.pool
            )
        };
        let places: Vec<String> = self.replaced.iter().map(place).collect();
        found.add(
            DataKept,
            self.replaced.iter().map(|old| volume_subject(&old.name)),
            format!(
                "The replaced data was out of reach, may be newer, and is kept: {}. When its pool is back, `ctl volume adopt POOL DATA --name NAME` makes it a volume to use or delete.",
                listed(&places)
            ),
        );
        found.add(
            DataKept,
            self.detached,
            "These volumes are detached, and keep their data. Attach them again, or delete them.",
        );
        let has = |kind: &str| self.left.iter().any(|subject| subject.starts_with(kind));
        let what = match (has("volume/"), has("snapshot/")) {
            (true, true) => "volumes and snapshots",
            (true, false) => "volumes",
            (false, _) => "snapshots",
        };
        let message = format!("The VM's {what} stay, and take up space until you delete them.");
        found.add(DataKept, self.left, message);
    }
}

/// Finds the entries that leave the trash although the command does not name them.
fn find_given_up_trash(change: Change<'_>, found: &mut Found) {
    let Change { before, after, .. } = change;
    if matches!(
        change.command,
        Some(Kind::EmptyTrash(_) | Kind::RestoreFromTrash(_))
    ) {
        return;
    }
    let gone = after
        .trash
        .changed_keys()
        .filter(|number| !after.trash.contains_key(*number));
    let entries = gone.filter_map(|number| before.trash.get(number));
    let message = match change.command {
        Some(Kind::RemoveHost(_) | Kind::RemovePool(_)) => {
            "These entries leave the trash with their pool. Their data is not erased, so erase it before you reuse the storage."
        }
        _ => "These entries are deleted from the trash.",
    };
    found.add(
        SideEffectKind::DataDeleted,
        entries.map(|entry| format!("trash/{}", id_of(entry))),
        message,
    );
}

/// Finds the data that was to be removed, or that a restore has kept, in a pool that leaves the cluster.
fn find_unerased(change: Change<'_>, found: &mut Found) {
    let Change { before, after, .. } = change;
    let mut subjects = BTreeSet::new();
    match change.command {
        Some(Kind::RemoveHost(asked)) if after.host(&asked.name).is_none() => {
            let pools = before
                .host(&asked.name)
                .into_iter()
                .flat_map(|host| &host.pools_with_kept_data);
            subjects.extend(pools.map(|pool| format!("pool/{pool}")));
        }
        Some(Kind::RemovePool(_)) => {}
        _ => return,
    }
    for key in after.removals.changed_keys() {
        if let Some(pool) = before
            .removals
            .get(key)
            .filter(|_| !after.removals.contains_key(key))
        {
            subjects.insert(format!("pool/{pool}"));
        }
    }
    let dropped = after
        .snapshots
        .changed_keys()
        .filter(|number| !after.snapshots.contains_key(*number));
    let dropped = dropped.filter_map(|number| before.snapshots.get(number));
    let deleting = dropped.filter(|snapshot| snapshot.phase() == SnapshotPhase::Deleting);
    subjects.extend(deleting.map(|snapshot| format!("pool/{}", snapshot.pool)));
    found.add(
        SideEffectKind::DataKept,
        subjects,
        "These pools still have data of deleted or restored volumes or snapshots, which the cluster no longer removes. Erase it before you reuse the storage.",
    );
}

/// Finds the data that may be damaged when a disk leaves Ceph with the only copy of some objects.
fn find_ceph_loss(change: Change<'_>, found: &mut Found) {
    let state = change.before;
    let abandons =
        matches!(change.command, Some(Kind::RemoveCephDisk(asked)) if asked.abandon_data && !asked.cancel);
    let Some(ceph) = state.ceph.managed().filter(|_| abandons) else {
        return;
    };
    let mut subjects = Vec::new();
    for pool in &ceph.pools {
        subjects.extend(
            state
                .volumes
                .find(By::Pool, pool)
                .map(|volume| volume_subject(&volume.name)),
        );
        subjects.extend(state.snapshots.find(By::Pool, pool).map(snapshot_subject));
    }
    found.add(
        SideEffectKind::DataDeleted,
        subjects,
        "These lose the parts of their data that only this disk has. Check them afterwards, or restore backups.",
    );
}
