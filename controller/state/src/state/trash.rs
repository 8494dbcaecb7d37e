//! The table of the trash, and its queries. `apply::trash` changes it.
//!
//! An entry keeps the record of a VM or volume, and postpones the removal of the volume's data. Hosts know nothing of the
//! trash. The data keeps its stored name reserved, because two volumes cannot share a folder with its fencing token.

use std::collections::BTreeSet;

use drover_proto::trash::{entry_id, retention_ms};
use drover_proto::v1::{Role, StoredTrashEntry, TrashEntry, VmSpec, Volume};
use prost::Message;

use crate::access::{Permissions, volume_holders};
use crate::limits::TRASH_ENTRY_BYTES_MIN;
use crate::state::State;
use crate::state::collections::{Map, Row, Tag};
use crate::vms::uuid;

/// Index keys of the trash.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum TrashBy {
    Name,
    Holder,
    Pool,
    StoredName,
    /// The UUID of a VM that has yet to stop.
    Stopping,
}

impl Row for StoredTrashEntry {
    type By = TrashBy;
    /// The size of the records in bytes, by holder.
    type Totals = Map<String, usize>;

    fn count(totals: &mut Self::Totals, old: Option<&Self>, new: Option<&Self>) {
        let bytes = |entry: &Self| entry.encoded_len().max(TRASH_ENTRY_BYTES_MIN);
        if let Some(old) = old {
            totals.adjust(old.holder.clone(), |total| *total -= bytes(old));
        }
        if let Some(new) = new {
            totals.adjust(new.holder.clone(), |total| *total += bytes(new));
        }
    }

    fn tags(&self) -> Vec<Tag<'_, TrashBy>> {
        let mut tags = vec![
            (TrashBy::Name, name_of(self), 0),
            (TrashBy::Holder, &self.holder, 0),
        ];
        if let Some(volume) = &self.volume {
            tags.push((TrashBy::Pool, &volume.pool, 0));
            tags.push((TrashBy::StoredName, volume.stored_as(), 0));
        }
        let stopping = trashed_spec(self).filter(|_| self.vm.iter().any(|vm| vm.is_stopping));
        tags.extend(stopping.map(|spec| (TrashBy::Stopping, spec.uuid.as_str(), 0)));
        tags
    }
}

/// The specification of the entry's VM; `None` for a volume.
pub(crate) fn trashed_spec(entry: &StoredTrashEntry) -> Option<&VmSpec> {
    entry.vm.as_ref()?.vm.as_ref()?.spec.as_ref()
}

pub(crate) fn name_of(entry: &StoredTrashEntry) -> &str {
    let of_vm = || trashed_spec(entry).map_or("", |spec| spec.name.as_str());
    entry.volume.as_ref().map_or_else(of_vm, |volume| &volume.name)
}

pub(crate) fn id_of(entry: &StoredTrashEntry) -> String {
    entry_id(name_of(entry), entry.number)
}

impl State {
    /// The time for which entries stay in the trash, in ms; 0 if the cluster has no trash.
    pub fn trash_retention_ms(&self) -> u64 {
        retention_ms(&self.settings, self.feature_level)
    }

    /// The entries that the caller may see, oldest first.
    pub fn list_trash(&self, permissions: &Permissions) -> Vec<TrashEntry> {
        let visible = self
            .trash
            .values()
            .filter(|entry| self.owns_trash(permissions, Role::Viewer, entry));
        visible.map(|entry| self.trash_entry_for_client(entry)).collect()
    }

    /// The UUIDs of the VMs and volumes in [`State::list_trash`], except those that exist and may have other owners now.
    pub fn trashed_uuids(&self, permissions: &Permissions) -> BTreeSet<String> {
        let mut uuids = BTreeSet::new();
        for entry in self.trash.values() {
            let of_vm = trashed_spec(entry).filter(|spec| self.vm_with_uuid(&spec.uuid).is_none());
            let of_volume = entry
                .volume
                .as_ref()
                .filter(|then| self.same_volume(then).is_none());
            let uuid = of_vm
                .map(|spec| &spec.uuid)
                .or(of_volume.map(|volume| &volume.uuid));
            if self.owns_trash(permissions, Role::Viewer, entry) {
                uuids.extend(uuid.filter(|uuid| !uuid.is_empty()).cloned());
            }
        }
        uuids
    }

    /// Whether the trash has this content of a volume.
    pub fn is_in_trash(&self, stored: &str, content_id: u64) -> bool {
        let entries = self.trash.find(TrashBy::StoredName, stored);
        entries
            .flat_map(|entry| &entry.volume)
            .any(|volume| volume.content_id == content_id)
    }

    pub(crate) fn trash_entry_for_client(&self, entry: &StoredTrashEntry) -> TrashEntry {
        let volume = entry.volume.as_ref();
        TrashEntry {
            id: id_of(entry),
            kind: entry.kind,
            name: name_of(entry).to_owned(),
            pool: volume.map(|volume| volume.pool.clone()).unwrap_or_default(),
            size_bytes: volume.map_or(0, |volume| volume.size_bytes),
            labels: self
                .trash_owners(entry)
                .first()
                .map_or_else(Vec::new, |labels| labels.to_vec()),
            deleted_by: entry.deleted_by.clone(),
            deleted_ms: entry.deleted_ms,
            expires_ms: self.trash_expiry_ms(entry),
        }
    }

    pub(crate) fn trash_expiry_ms(&self, entry: &StoredTrashEntry) -> u64 {
        entry.deleted_ms.saturating_add(self.trash_retention_ms())
    }

    /// The existing volume with the identity of `then`, whatever its name is now.
    pub(crate) fn same_volume(&self, then: &Volume) -> Option<&Volume> {
        let now = self.stored_volume(then.stored_as());
        now.filter(|now| uuid::of_volume(self, now) == then.uuid)
    }

    /// The entries with data of the volume that has the identity of `then`, oldest first.
    pub(crate) fn trash_of_volume<'a>(&'a self, then: &Volume) -> Vec<&'a StoredTrashEntry> {
        let entries = self.trash.find(TrashBy::StoredName, then.stored_as());
        entries
            .filter(|entry| entry.volume.iter().any(|volume| volume.uuid == then.uuid))
            .collect()
    }

    /// The lists of labels whose roles apply to the entry. Replaced data belongs to its volume's current owners.
    pub(crate) fn trash_owners<'a>(&'a self, entry: &'a StoredTrashEntry) -> Vec<&'a [String]> {
        match entry.volume.as_ref().and_then(|then| self.same_volume(then)) {
            Some(now) => volume_holders(self, &now.name, |disk| !disk.read_only),
            None => vec![entry.labels.as_slice()],
        }
    }

    pub(crate) fn owns_trash(&self, permissions: &Permissions, role: Role, entry: &StoredTrashEntry) -> bool {
        let has_role = |labels: &[String]| permissions.may(role, Some(labels));
        permissions.may(role, None) || self.trash_owners(entry).into_iter().any(has_role)
    }
}
