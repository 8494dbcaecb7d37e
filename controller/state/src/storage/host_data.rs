//! The volumes and snapshots in the pools that only one host has. Drains move them, and they prevent the host's removal.

use std::collections::BTreeMap;

use drover_proto::v1::{Reason, Snapshot, VmSpec, Volume};

use crate::fields::listed;
use crate::hosts::host_name;
use crate::state::index::By;
use crate::state::{State, awaits_removal};
use crate::storage::local_pools::{pool_owner, pools_lost_with};
use crate::storage::pool_space::{used_bytes, wanted_bytes};
use crate::storage::snapshots::is_usable;

/// A volume or a snapshot.
#[derive(Clone, Copy)]
pub(crate) enum Item<'a> {
    Volume(&'a Volume),
    Snapshot(&'a Snapshot),
}

impl<'a> Item<'a> {
    /// The item with this [`Self::subject`].
    pub(crate) fn find(state: &'a State, subject: &str) -> Option<Self> {
        match subject.split_once('/')? {
            ("volume", name) => state.volume(name).map(Self::Volume),
            ("snapshot", id) => state.snapshot(id).map(Self::Snapshot),
            _ => None,
        }
    }

    /// The item's name in events and operations.
    pub(crate) fn subject(self) -> String {
        match self {
            Self::Volume(volume) => format!("volume/{}", volume.name),
            Self::Snapshot(snapshot) => format!("snapshot/{}", snapshot.id),
        }
    }

    /// The item's name for host-level messages. Needs no redaction, because teams cannot see those messages.
    pub(crate) fn description(self) -> String {
        match self {
            Self::Volume(volume) => format!("volume {}", volume.name),
            Self::Snapshot(snapshot) => format!("snapshot {} of {}", snapshot.name, snapshot.vm),
        }
    }

    pub(crate) fn pool(self) -> &'a str {
        match self {
            Self::Volume(volume) => &volume.pool,
            Self::Snapshot(snapshot) => &snapshot.pool,
        }
    }

    /// The target pool and the move number, if the item is being moved.
    pub(crate) fn moving(self) -> Option<(&'a str, u64)> {
        match self {
            Self::Volume(volume) => volume.moving.as_ref().map(|to| (to.pool.as_str(), to.content_id)),
            Self::Snapshot(snapshot) => snapshot.moving.as_ref().map(|to| (to.pool.as_str(), to.number)),
        }
    }

    /// The target pool if the item is being moved, else its current pool.
    pub(crate) fn final_pool(self) -> &'a str {
        self.moving().map_or(self.pool(), |(pool, _)| pool)
    }

    /// Whether move `number` of this item is in progress.
    pub(crate) fn is_moved_by(self, number: u64) -> bool {
        self.moving().is_some_and(|(_, current)| current == number)
    }

    /// Whether move `number` produced the item's current content.
    pub(crate) fn was_moved_by(self, number: u64) -> bool {
        match self {
            Self::Volume(volume) => volume.content_id == number,
            Self::Snapshot(snapshot) => snapshot.copy_number == number,
        }
    }

    pub(crate) fn move_failure(self) -> Option<&'a Reason> {
        match self {
            Self::Volume(volume) => volume.move_failure.as_ref(),
            Self::Snapshot(snapshot) => snapshot.move_failure.as_ref(),
        }
    }

    pub(crate) fn size_bytes(self) -> u64 {
        match self {
            Self::Volume(volume) => volume.size_bytes,
            Self::Snapshot(snapshot) => snapshot.bytes_stored,
        }
    }

    /// The space that the item needs in another pool, and the size of its largest file, in bytes.
    pub(crate) fn needs(self, state: &State) -> (u64, u64) {
        match self {
            Self::Volume(volume) => (wanted_bytes(state, volume), volume.size_bytes),
            Self::Snapshot(snapshot) => {
                let sizes = snapshot.volumes.iter().map(|then| then.size_bytes);
                (snapshot.bytes_stored, sizes.max().unwrap_or(0))
            }
        }
    }

    /// False for an unplaced volume, and for a snapshot that has failed or is being deleted.
    pub(crate) fn has_data(self) -> bool {
        match self {
            Self::Volume(volume) => !volume.unplaced,
            Self::Snapshot(snapshot) => is_usable(snapshot),
        }
    }
}

/// Whether the pool would be lost with the host.
pub(crate) fn belongs_to(state: &State, pool: &str, host: &str) -> bool {
    pool_owner(state, pool).is_some_and(|owner| host_name(owner) == host)
}

/// Whether the VM has a disk that only this host reaches.
pub(crate) fn is_bound_to(state: &State, spec: &VmSpec, host: &str) -> bool {
    let mut volumes = spec.disks.iter().filter_map(|disk| state.volume(&disk.volume));
    volumes.any(|volume| !volume.unplaced && belongs_to(state, &volume.pool, host))
}

/// All volumes and snapshots that are in, or moving to, a pool that only this host has. Volumes come first.
pub(crate) fn items_on<'a>(state: &'a State, host: &str) -> Vec<Item<'a>> {
    let pools = pools_lost_with(state, host);
    let (mut volumes, mut snapshots) = (Vec::new(), Vec::new());
    for pool in &pools {
        // Count an item only once if it is moving between two of the host's pools.
        let counts = |item: &Item<'_>| item.pool() == *pool || !pools.contains(item.pool());
        let found = state.volumes.find(By::Pool, pool).map(Item::Volume);
        volumes.extend(found.filter(counts));
        let found = state.snapshots.find(By::Pool, pool).map(Item::Snapshot);
        snapshots.extend(found.filter(counts));
    }
    volumes.append(&mut snapshots);
    volumes
}

/// The data that would be lost with the host.
pub(crate) fn data_on<'a>(state: &'a State, host: &str) -> Vec<Item<'a>> {
    let mut items = items_on(state, host);
    items.retain(|item| item.has_data() && belongs_to(state, item.pool(), host));
    items
}

/// The total size of the items of [`data_on`], in bytes.
pub(crate) fn bytes_on(state: &State, host: &str) -> u64 {
    let sizes = data_on(state, host).into_iter().map(Item::size_bytes);
    sizes.fold(0, u64::saturating_add)
}

/// The estimated allocated bytes of each item of [`data_on`], by subject. Only the usage of a whole pool is known, so
/// it is divided among the pool's thin volumes in proportion to their sizes.
pub(crate) fn allocated_on(state: &State, host: &str) -> BTreeMap<String, u64> {
    let most = |item: Item<'_>| match item {
        Item::Volume(volume) if !volume.initialized && volume.image.is_empty() => 0,
        _ => item.size_bytes(),
    };
    let (items, mut totals) = (data_on(state, host), BTreeMap::<&str, u128>::new());
    for &item in items.iter().filter(|item| matches!(item, Item::Volume(_))) {
        *totals.entry(item.pool()).or_default() += u128::from(most(item));
    }
    let share = |item: Item<'_>| {
        let Item::Volume(volume) = item else { return None };
        let weighted = u128::from(used_bytes(state, &volume.pool)?) * u128::from(most(item));
        u64::try_from(weighted.checked_div(*totals.get(volume.pool.as_str())?)?).ok()
    };
    let estimate = |item: Item<'_>| (item.subject(), most(item).min(share(item).unwrap_or(u64::MAX)));
    items.into_iter().map(estimate).collect()
}

/// The first items of [`data_on`] for a message; empty if there are none.
pub(crate) fn describe_data_on(state: &State, host: &str) -> String {
    let names: Vec<String> = data_on(state, host).into_iter().map(Item::description).collect();
    listed(&names)
}

/// Whether files are being copied from or into the host's own pools, or removed from them.
pub(crate) fn has_file_work(state: &State, host: &str) -> bool {
    let can_remove = |pool: &str| state.removal_host(pool, "").is_some();
    let is_in_work = |item: Item<'_>| match item {
        Item::Snapshot(snapshot) if awaits_removal(snapshot) => can_remove(&snapshot.pool),
        _ => item.moving().is_some(),
    };
    let has_removals = |pool: &str| !state.removals.tagged((), pool).is_empty() && can_remove(pool);
    items_on(state, host).into_iter().any(is_in_work)
        || pools_lost_with(state, host).into_iter().any(has_removals)
}

/// Whether the host's local pools hold data, or have pending copies or removals.
pub(crate) fn has_files(state: &State, host: &str) -> bool {
    !data_on(state, host).is_empty() || has_file_work(state, host)
}
