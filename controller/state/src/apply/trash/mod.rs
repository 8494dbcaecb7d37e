//! Puts objects into the trash, and deletes its entries. `restore` brings them back.
//!
//! ```text
//!   delete or restore ──> entry ── restored ──> the VM or volume exists again
//!                           └── emptied, expired or given up for space ──> a host removes the data
//! ```
//!
//! A VM's entry is added with the request, and completed when its run has ended. A purge removes that entry, so the VM's
//! record need not say how it was deleted.

mod restore;

use std::collections::BTreeSet;

use drover_proto::space::Shortage;
use drover_proto::trash::entry_number;
use drover_proto::v1::{
    CommandResponse, DrainPhase, EmptyTrashRequest, Reason, Role, StoredTrashEntry, TrashChange, TrashEntry,
    TrashKind, TrashedVm, TrimTrash, Vm, Volume,
};
use drover_proto::{ApiError, Code};

use super::{Applied, Tx, applied};
use crate::access::team_labels;
use crate::event_kind;
use crate::fields::{invalid, listed, non_empty_or, quoted};
use crate::hosts::drain_phase;
use crate::limits::TRASH_BYTES_MAX;
use crate::networks::forwards::forwards_to;
use crate::notifications::EventKind;
use crate::state::spec_of;
use crate::state::trash::{TrashBy, id_of};
use crate::storage::local_pools::{named_pools, pool_owner};
use crate::storage::trash_space::{choose, size_bytes, with_data};
use crate::storage::volumes::has_content;
use crate::vms::uuid::{self, uuid_of};

/// Maximum number of entries in a response, which the state stores for retries.
const RESPONSE_ENTRIES_MAX: usize = 32;

fn answer(mut entries: Vec<TrashEntry>, notes: Vec<Reason>) -> CommandResponse {
    let entry_count = u32::try_from(entries.len()).unwrap_or(u32::MAX);
    entries.truncate(RESPONSE_ENTRIES_MAX);
    let change = TrashChange {
        entries,
        entry_count,
        notes,
        side_effects: Vec::new(),
    };
    CommandResponse {
        trash_change: Some(change),
        ..applied()
    }
}

fn numbers<'a>(entries: impl IntoIterator<Item = &'a StoredTrashEntry>) -> Vec<u64> {
    entries.into_iter().map(|entry| entry.number).collect()
}

impl Tx<'_> {
    fn has_trash(&self) -> bool {
        self.state.trash_retention_ms() > 0
    }

    /// Stores the entry, and returns its ID.
    fn add_to_trash(&mut self, kind: TrashKind, labels: &[String], object: StoredTrashEntry) -> String {
        let teams = team_labels(self.state);
        let is_team = |label: &&String| teams.contains(*label) || self.state.quotas.contains_key(*label);
        let entry = StoredTrashEntry {
            number: self.state.last_trash_entry + 1,
            kind: kind.into(),
            labels: labels.to_vec(),
            holder: labels.iter().find(is_team).cloned().unwrap_or_default(),
            deleted_by: self.caller.to_owned(),
            deleted_ms: self.now_ms,
            ..object
        };
        let id = id_of(&entry);
        self.state.last_trash_entry = entry.number;
        self.state.trash.insert(entry.number, entry);
        self.limit_trash();
        id
    }

    /// Gives up the oldest entries of the largest holders while the records exceed their limit.
    fn limit_trash(&mut self) {
        loop {
            let totals = self.state.trash.totals();
            let is_full = totals.values().sum::<usize>() > TRASH_BYTES_MAX;
            let largest = totals.iter().max_by_key(|(_, bytes)| **bytes).filter(|_| is_full);
            let own = largest.map(|(holder, _)| self.state.trash.tagged(TrashBy::Holder, holder));
            let Some((_, oldest)) = own.and_then(|own| own.keys().next().copied()) else {
                return;
            };
            self.give_up_entries(&[oldest], "the trash is full");
        }
    }

    /// Moves the volume's content to the trash, or else orders its removal. Returns the ID of its entry, if it has one.
    fn trash_content(&mut self, kind: TrashKind, volume: &Volume, labels: &[String]) -> Option<String> {
        if !self.has_trash() || kind != TrashKind::Volume && !has_content(volume) {
            self.remove_content(volume, volume.content_id);
            return None;
        }
        let volume = Volume {
            uuid: uuid::of_volume(self.state, volume),
            growth: None,
            growth_failure: None,
            moving: None,
            move_failure: None,
            ..volume.clone()
        };
        let object = StoredTrashEntry {
            volume: Some(volume),
            ..StoredTrashEntry::default()
        };
        Some(self.add_to_trash(kind, labels, object))
    }

    /// Moves the content that a restore has replaced to the trash.
    pub(crate) fn trash_replaced_content(&mut self, old: &Volume) {
        let writer = self.state.find_user(&old.name, "", |writes| writes);
        let labels = writer.map_or(&old.kept_for, |vm| &spec_of(vm).labels).clone();
        // A host's report commits the restore that a user has requested.
        let restore = writer.and_then(|vm| self.state.stored_operation(&self.state.operation_of_vm(vm)));
        let user = restore.map(|restore| restore.requested_by.clone());
        if let Some(id) = self.trash_content(TrashKind::ReplacedDisk, old, &labels) {
            let entry = entry_number(&id).and_then(|number| self.state.trash.get_mut(&number));
            if let Some((entry, user)) = entry.zip(user) {
                entry.deleted_by = user;
            }
            let message = format!("the previous data of {} is in the trash as {id}", old.name);
            self.event(
                event_kind!("volume.data_trashed"),
                format!("volume/{}", old.name),
                message,
            );
        }
    }

    /// The numbers of the entries with earlier data of the volume.
    fn replaced_data_of(&self, volume: &Volume) -> Vec<u64> {
        let identity = Volume {
            uuid: uuid::of_volume(self.state, volume),
            ..volume.clone()
        };
        numbers(self.state.trash_of_volume(&identity))
    }

    /// Gives the replaced data of a renamed volume its new name, so that the old name cannot select it.
    pub(crate) fn rename_replaced_data(&mut self, renamed: &Volume) {
        for number in self.replaced_data_of(renamed) {
            if let Some(mut entry) = self.state.trash.get(&number).cloned() {
                let volume = entry.volume.get_or_insert_default();
                volume.set_names(&renamed.name, renamed.stored_as());
                self.state.trash.insert(number, entry);
            }
        }
    }

    /// Moves a deleted volume to the trash, or purges it. Returns the ID of its entry, if it has one.
    pub(crate) fn release_volume(
        &mut self,
        kind: TrashKind,
        deleted: &Volume,
        purges: bool,
    ) -> Option<String> {
        self.settle_replaced_data(deleted, purges);
        if purges {
            self.remove_content(deleted, deleted.content_id);
            return None;
        }
        self.trash_content(kind, deleted, &deleted.kept_for)
    }

    /// Deletes the replaced data of a volume that is being purged. Otherwise that data gets the volume's last owners.
    pub(crate) fn settle_replaced_data(&mut self, deleted: &Volume, purges: bool) {
        let earlier = self.replaced_data_of(deleted);
        if purges {
            return self.give_up_entries(&earlier, "its volume was purged");
        }
        for number in earlier {
            if let Some(entry) = self.state.trash.get_mut(&number) {
                entry.labels.clone_from(&deleted.kept_for);
            }
        }
    }

    /// Adds or removes the entry of a VM whose deletion is being requested. Returns the ID of its entry, if it has one.
    pub(crate) fn trash_vm(&mut self, name: &str, purges: bool) -> Option<String> {
        let vm = self.state.vm(name)?;
        let known = self.state.trash.find(TrashBy::Stopping, uuid_of(vm)).next();
        if purges {
            let number = known?.number;
            self.state.trash.remove(&number);
            return None;
        }
        // A clone that never ran has no content of its own.
        let is_empty = vm.restore.as_ref().is_some_and(|restore| restore.clone);
        if vm.deleting || is_empty || !self.has_trash() {
            return known.map(id_of);
        }
        let trashed = TrashedVm {
            forwards: forwards_to(self.state, name),
            is_stopping: true,
            ..self.trashed_vm(vm)
        };
        let object = StoredTrashEntry {
            vm: Some(trashed),
            ..StoredTrashEntry::default()
        };
        let labels = spec_of(vm).labels.clone();
        Some(self.add_to_trash(TrashKind::Vm, &labels, object))
    }

    /// Completes the entry of a VM whose record is being removed. Returns whether the VM has an entry.
    pub(crate) fn complete_trashed_vm(&mut self, vm: &Vm) -> bool {
        let Some(mut entry) = self
            .state
            .trash
            .find(TrashBy::Stopping, uuid_of(vm))
            .next()
            .cloned()
        else {
            return false;
        };
        entry.vm = entry.vm.map(|requested| TrashedVm {
            forwards: requested.forwards,
            ..self.trashed_vm(vm)
        });
        self.state.trash.insert(entry.number, entry);
        true
    }

    fn trashed_vm(&self, vm: &Vm) -> TrashedVm {
        let spec = spec_of(vm);
        let identity = |name: &String| {
            let mut identity = Volume::default();
            if let Some(volume) = self.state.volume(name) {
                identity.set_names(name, volume.stored_as());
                identity.uuid = uuid::of_volume(self.state, volume);
            }
            identity
        };
        let kept = Vm {
            spec: Some(spec.clone()),
            // These two keep cloud-init's instance ID, so that it does not set the guest up again.
            instance_ms: Some(vm.instance_ms).filter(|ms| *ms > 0).unwrap_or(vm.created_ms),
            instance_name: non_empty_or(&vm.instance_name, &spec.name).to_owned(),
            generation: vm.generation.clone(),
            disk_order: vm.disk_order.clone(),
            lost_volumes: vm.lost_volumes.clone(),
            ..Vm::default()
        };
        TrashedVm {
            vm: Some(kept),
            volumes: spec.disks.iter().map(|disk| identity(&disk.volume)).collect(),
            ..TrashedVm::default()
        }
    }

    /// Removes the entry, orders the removal of its data, and reports `what` in an event.
    fn delete_entry(&mut self, number: u64, event: EventKind, what: impl Fn(&str) -> String) {
        let Some(entry) = self.state.trash.remove(&number) else {
            return;
        };
        let id = id_of(&entry);
        let mut described = format!("VM {id}");
        if let Some(volume) = &entry.volume {
            let pool = volume.pool.as_str();
            described = format!("{id} ({} MiB in pool {pool})", volume.size_bytes >> 20);
            // No host would ever report the removal from a pool that the cluster has lost.
            if self.state.ceph_pools.contains_key(pool)
                || self.state.hosts().any(|host| named_pools(host).contains(pool))
            {
                self.remove_content(volume, volume.content_id);
            }
        }
        self.event(event, format!("trash/{id}"), what(&described));
    }

    fn give_up_entries(&mut self, numbers: &[u64], why: &str) {
        for number in numbers {
            self.delete_entry(*number, event_kind!("trash.given_up"), |entry| {
                format!("{entry} was deleted from the trash before its time, because {why}")
            });
        }
    }

    /// Gives up the entries in a pool that leaves the cluster.
    pub(crate) fn give_up_trash_in(&mut self, pool: &str, why: &str) {
        let entries = numbers(self.state.trash.find(TrashBy::Pool, pool));
        self.give_up_entries(&entries, why);
    }

    /// Makes room for a drain's next attempt, after its copy from the pool `from` into `to` has failed for `why`.
    ///
    /// A drain makes only three attempts, and thin entries may free little. So the second failure takes all that is left.
    pub(crate) fn yield_trash_to_drain(&mut self, from: &str, to: &str, why: &Reason) {
        let is_drained =
            pool_owner(self.state, from).is_some_and(|host| drain_phase(host) == DrainPhase::Moving);
        let Some(missing_bytes) = Shortage::missing_bytes(&why.message).filter(|_| is_drained) else {
            return;
        };
        let entries = with_data(self.state, to);
        // One failure ends the moves of all of a VM's volumes.
        let is_repeated = entries.iter().any(|entry| entry.spared_ms == self.now_ms);
        if is_repeated || entries.iter().copied().map(size_bytes).sum::<u64>() < missing_bytes {
            return;
        }
        let all = numbers(entries.iter().copied());
        let count_min = if entries.iter().any(|entry| entry.spared_ms != 0) {
            all.len()
        } else {
            1
        };
        let chosen = choose(entries, missing_bytes, count_min);
        self.give_up_entries(&chosen, "a drain needs the space");
        for number in all {
            if let Some(entry) = self.state.trash.get_mut(&number) {
                entry.spared_ms = self.now_ms;
            }
        }
    }

    /// Forgets the trash of a restored cluster, and removes no data: an entry may have been restored since the backup.
    pub(crate) fn forget_restored_trash(&mut self) {
        let ids: Vec<String> = self.state.trash.values().map(id_of).collect();
        if ids.is_empty() {
            return;
        }
        self.state.trash.retain(|_, _| false);
        let message = format!(
            "the trash in the backup may be outdated, and was dropped: {}; `ctl pool scan POOL` lists the data that is left",
            listed(&ids)
        );
        self.cluster_event(event_kind!("trash.dropped"), message);
    }

    pub(crate) fn trim_trash(&mut self, trim: &TrimTrash) -> Applied {
        for number in &trim.expired {
            let entry = self.state.trash.get(number);
            if entry.is_some_and(|entry| self.state.trash_expiry_ms(entry) <= self.now_ms) {
                self.delete_entry(*number, event_kind!("trash.expired"), |entry| {
                    format!("{entry} has expired, and was deleted from the trash")
                });
            }
        }
        self.give_up_entries(
            &trim.for_space,
            "its pool, or the removal of a disk from it, needs the space",
        );
        Ok(applied())
    }

    pub(crate) fn empty_trash(&mut self, asked: &EmptyTrashRequest) -> Applied {
        let entries = match asked.name.as_str() {
            "" => (self.state.trash.values())
                .filter(|entry| self.has_role_for(Role::Operator, entry))
                .collect(),
            name => self.entries_named(name)?,
        };
        if !asked.name.is_empty() && entries.iter().any(|entry| entry.holder != entries[0].holder) {
            let ids: Vec<String> = entries.iter().copied().map(id_of).collect();
            let message = format!(
                "several teams have entries named {}: specify an ID ({})",
                asked.name,
                listed(&ids)
            );
            return Err(invalid("name", message));
        }
        let variables = entries.iter().flat_map(|entry| self.variables_of_entry(entry));
        let all: BTreeSet<u64> = numbers(entries.iter().copied().chain(variables))
            .into_iter()
            .collect();
        let shown = all.iter().filter_map(|number| self.state.trash.get(number));
        let shown = shown
            .map(|entry| self.state.trash_entry_for_client(entry))
            .collect();
        let caller = self.caller;
        for number in all {
            self.delete_entry(number, event_kind!("trash.emptied"), |entry| {
                format!("{caller} deleted {entry} from the trash")
            });
        }
        Ok(answer(shown, Vec::new()))
    }

    /// The entries with the UEFI variables of the entry's VM.
    fn variables_of_entry(&self, entry: &StoredTrashEntry) -> Vec<&StoredTrashEntry> {
        let volumes = entry.vm.iter().flat_map(|trashed| &trashed.volumes);
        let entries = volumes.flat_map(|then| self.state.trash_of_volume(then));
        let is_meant = |own: &&StoredTrashEntry| {
            own.kind() == TrashKind::Variables && self.has_role_for(Role::Operator, own)
        };
        entries.filter(is_meant).collect()
    }

    fn has_role_for(&self, role: Role, entry: &StoredTrashEntry) -> bool {
        let principal = self.principal.as_ref();
        principal.is_none_or(|principal| self.state.owns_trash(&principal.permissions, role, entry))
    }

    /// The caller's entries with this name or ID, oldest first. There is at least one.
    fn entries_named(&self, name: &str) -> Result<Vec<&StoredTrashEntry>, ApiError> {
        let mut entries: Vec<&StoredTrashEntry> = match entry_number(name) {
            Some(number) => {
                Vec::from_iter(self.state.trash.get(&number).filter(|entry| id_of(entry) == name))
            }
            None => self.state.trash.find(TrashBy::Name, name).collect(),
        };
        entries.retain(|entry| self.has_role_for(Role::Viewer, entry));
        if entries.is_empty() {
            let message = format!("{} not found in the trash; see `ctl trash list`", quoted(name));
            return Err(ApiError::new(Code::TrashEntryNotFound, message).field("name"));
        }
        entries.retain(|entry| self.has_role_for(Role::Operator, entry));
        if entries.is_empty() {
            let message = format!("changing the trash entry {name} needs the role operator for its labels");
            return Err(ApiError::new(Code::Denied, message).field("name"));
        }
        Ok(entries)
    }
}
