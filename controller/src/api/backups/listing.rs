//! The result of listing backups, and the leader's memory of listings that ran out of time.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::time::Duration;

use drover_proto::ApiError;
use drover_proto::v1::{StoreAccess, VmBackup};
use parking_lot::Mutex;
use tokio::time::Instant;

/// A listing that has made no progress for this long starts again, because its results are outdated.
const PAUSE_MAX: Duration = Duration::from_secs(600);
/// Maximum number of unfinished listings. Each can have a backup of every VM.
const UNFINISHED_MAX: usize = 8;

/// Listed backups, and the errors that occurred while listing them.
#[derive(Clone, Default)]
pub(super) struct Listing {
    pub(super) backups: Vec<VmBackup>,
    pub(super) problems: Vec<ApiError>,
    /// The errors that have ended the listing of a whole store.
    pub(super) failures: Vec<ApiError>,
    /// Whether the time has run out, and the same request would continue.
    pub(super) incomplete: bool,
}

impl Listing {
    pub(super) fn failed(fault: ApiError) -> Self {
        Self {
            failures: vec![fault],
            ..Self::default()
        }
    }

    pub(super) fn of_stores(listings: Vec<Self>) -> Self {
        let mut all = Self::default();
        let has_several = listings.len() > 1;
        for listing in listings {
            all.add(listing);
        }
        // Sort only when merging stores: a repository's own order is more reliable than timestamps.
        if has_several {
            all.backups.sort_by_key(|backup| Reverse(backup.time_ms));
        }
        all
    }

    pub(super) fn add(&mut self, other: Self) {
        self.backups.extend(other.backups);
        self.problems.extend(other.problems);
        self.failures.extend(other.failures);
        self.incomplete |= other.incomplete;
    }

    /// All errors, the most important first.
    pub(super) fn faults(&self) -> impl Iterator<Item = &ApiError> {
        self.failures.iter().chain(&self.problems)
    }
}

/// The finished part of the listing of one store.
#[derive(Clone, Default)]
pub(super) struct Progress {
    pub(super) uuids: BTreeSet<String>,
    pub(super) listing: Listing,
}

/// Identifies a listing. It continues only for the same caller, and with the same settings of the same stores.
#[derive(PartialEq)]
pub(super) struct ListingKey {
    pub(super) caller: String,
    pub(super) stores: Vec<StoreAccess>,
}

struct Unfinished {
    key: ListingKey,
    /// In the order of the key's stores.
    progress: Vec<Progress>,
    advanced: Instant,
}

#[derive(Default)]
pub(super) struct UnfinishedListings(Mutex<Vec<Unfinished>>);

impl UnfinishedListings {
    pub(super) fn get(&self, key: &ListingKey) -> Option<Vec<Progress>> {
        let mut all = self.0.lock();
        all.retain(|kept| kept.advanced.elapsed() < PAUSE_MAX);
        Some(all.iter().find(|kept| kept.key == *key)?.progress.clone())
    }

    pub(super) fn keep(&self, key: ListingKey, progress: Vec<Progress>) {
        let count = |progress: &[Progress]| progress.iter().map(|store| store.uuids.len()).sum::<usize>();
        let mut all = self.0.lock();
        match all.iter().position(|kept| kept.key == key) {
            Some(at) if count(&all[at].progress) == count(&progress) => return,
            Some(at) => drop(all.remove(at)),
            None if all.len() == UNFINISHED_MAX => drop(all.remove(0)),
            None => {}
        }
        all.push(Unfinished {
            key,
            progress,
            advanced: Instant::now(),
        });
    }

    pub(super) fn forget(&self, key: &ListingKey) {
        self.0.lock().retain(|kept| kept.key != *key);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(caller: usize) -> ListingKey {
        ListingKey {
            caller: caller.to_string(),
            stores: Vec::new(),
        }
    }

    fn progress(vms: usize) -> Vec<Progress> {
        let uuids = (0..vms).map(|vm| vm.to_string()).collect();
        vec![Progress {
            uuids,
            listing: Listing::default(),
        }]
    }

    #[tokio::test(start_paused = true)]
    async fn only_progress_keeps_a_listing_from_expiring() {
        let listings = UnfinishedListings::default();
        for call in 1..=2 {
            listings.keep(key(0), progress(1));
            listings.keep(key(1), progress(call));
            tokio::time::advance(PAUSE_MAX / 2).await;
        }
        assert!(listings.get(&key(0)).is_none());
        assert_eq!(listings.get(&key(1)).unwrap()[0].uuids.len(), 2);
    }

    #[test]
    fn oldest_listing_is_dropped_at_the_limit() {
        let listings = UnfinishedListings::default();
        for caller in 0..=UNFINISHED_MAX {
            listings.keep(key(caller), progress(1));
        }
        assert!(listings.get(&key(0)).is_none());
        assert!(listings.get(&key(1)).is_some());
    }
}
