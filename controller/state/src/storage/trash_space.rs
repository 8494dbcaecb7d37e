//! Decides which entries leave the trash because they have expired, or because their pool needs the space.
//!
//! ```text
//!   0     half the reserve   the reserve              the margin            free space
//!   ├────────────┼────────────────┼────────────────────────┼─────────────────────────►
//!          guests wait       copies fail          the trash yields
//! ```
//!
//! Only the provisioned size of an entry is known, which may be far more than it takes. So the caller gives up a few entries,
//! waits for a new measurement, and asks again.

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};

use drover_proto::space::Space;
use drover_proto::v1::{DataName, PoolStatus, StoredTrashEntry, TrashKind};

use crate::state::State;
use crate::state::trash::TrashBy;
use crate::storage::volumes::has_content;

/// The message of the side effect of a restore, in a cluster with a trash.
pub const REPLACED_DATA_IS_TRASHED: &str =
    "The restore replaces the data of these volumes. Their previous data goes to the trash.";

/// The entries whose retention time has passed at `now_ms`, oldest first.
pub fn expired(state: &State, now_ms: u64) -> impl Iterator<Item = u64> {
    let entries = state.trash.values();
    let due = entries.take_while(move |entry| state.trash_expiry_ms(entry) <= now_ms);
    due.map(|entry| entry.number)
}

/// Whether the trash has no entry.
pub fn is_empty(state: &State) -> bool {
    state.trash.is_empty()
}

/// Whether the trash has an entry in the pool.
pub fn has_entries(state: &State, pool: &str) -> bool {
    !state.trash.tagged(TrashBy::Pool, pool).is_empty()
}

/// Whether a host has yet to remove this data of a volume, given as its stored name and content ID.
pub fn is_being_removed(state: &State, data: &(String, u64)) -> bool {
    state.removals.contains_key(data)
}

/// The data of an entry, as its stored name and content ID.
pub fn data_of(state: &State, number: u64) -> Option<(String, u64)> {
    let volume = state.trash.get(&number)?.volume.as_ref()?;
    Some((volume.stored_as().to_owned(), volume.content_id))
}

/// The data of the pool's entries, by descending provisioned size.
pub fn contents_in(state: &State, pool: &str) -> Vec<DataName> {
    let mut entries = with_data(state, pool);
    entries.sort_by_key(|entry| Reverse(size_bytes(entry)));
    let volumes = entries.into_iter().filter_map(|entry| entry.volume.as_ref());
    volumes
        .map(|volume| DataName::of_content(volume.stored_as(), volume.content_id))
        .collect()
}

/// The entries to give up in a pool that lacks `missing_bytes`: none for 0, and otherwise at least `count_min`.
pub fn for_space(state: &State, pool: &PoolStatus, missing_bytes: u64, count_min: usize) -> Vec<u64> {
    if missing_bytes == 0 {
        return Vec::new();
    }
    let mut entries = with_data(state, &pool.name);
    // UEFI variables free almost nothing, and a VM may not boot without them.
    if entries.is_empty() && Space::of_pool(pool).is_some_and(|space| space.spare_bytes() == 0) {
        entries.extend(state.trash.find(TrashBy::Pool, &pool.name));
    }
    choose(entries, missing_bytes, count_min)
}

/// What the removal of a Ceph disk asks of the trash.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Demand {
    /// The space that it waits for.
    pub bytes: u64,
    /// See `CephDaemon.last_trash_entry`.
    pub last_entry: u64,
}

/// Like [`for_space`], for the removal of a Ceph disk.
pub fn for_removal(state: &State, pool: &str, demand: Demand, count_min: usize) -> Vec<u64> {
    let mut entries = with_data(state, pool);
    entries.retain(|entry| demand.bytes > 0 && entry.number <= demand.last_entry);
    choose(entries, demand.bytes, count_min)
}

/// The entries whose removal frees space in the pool, oldest first.
pub(crate) fn with_data<'a>(state: &'a State, pool: &str) -> Vec<&'a StoredTrashEntry> {
    let entries = state.trash.find(TrashBy::Pool, pool);
    let frees_space = |entry: &&StoredTrashEntry| {
        entry.kind() != TrashKind::Variables && entry.volume.iter().any(has_content)
    };
    entries.filter(frees_space).collect()
}

pub(crate) fn size_bytes(entry: &StoredTrashEntry) -> u64 {
    entry.volume.as_ref().map_or(0, |volume| volume.size_bytes)
}

/// Takes the oldest entry of the largest holder, again and again, until it has `bytes` and `count_min` entries.
pub(crate) fn choose(entries: Vec<&StoredTrashEntry>, mut bytes: u64, count_min: usize) -> Vec<u64> {
    let mut shares: BTreeMap<&str, (u64, VecDeque<&StoredTrashEntry>)> = BTreeMap::new();
    for entry in entries {
        let (total, own) = shares.entry(&entry.holder).or_default();
        *total += size_bytes(entry);
        own.push_back(entry);
    }
    let mut chosen = Vec::new();
    while bytes > 0 || chosen.len() < count_min {
        let largest = (shares.values_mut())
            .max_by_key(|(total, own)| (*total, own.front().map(|oldest| Reverse(oldest.number))));
        let Some((total, entry)) = largest.and_then(|(total, own)| Some((total, own.pop_front()?))) else {
            break;
        };
        *total -= size_bytes(entry);
        bytes = bytes.saturating_sub(size_bytes(entry));
        chosen.push(entry.number);
    }
    chosen
}
