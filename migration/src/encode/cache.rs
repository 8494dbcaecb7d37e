//! The last sent content of a limited number of pages, from which deltas are computed.
//!
//! **Why a delta always matches the target's page.** A page is in one job per round, and each side finishes a round
//! before it handles a page of the next. So when a page arrives again, the target holds exactly
//! the last sent content; so does the cache, because every sender of a page, in any form, updates the cache under one
//! lock for that page ([`Cache::update`], [`Cache::forget`]). The checksum beside each delta would catch a bug in this
//! reasoning.
//!
//! Pages are spread over shards by their number, so that streams rarely contend for a lock. A full shard replaces a
//! page only if it was not sent for `KEPT_ROUNDS` rounds: with a hot set larger than the cache, a part of it stays
//! cached, while replacing the oldest page would evict each page just before it is needed again.

use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use super::delta;
use crate::pages::PAGE_SIZE;

const SHARDS: usize = 64;
/// Number of consecutive pages that map to the same shard.
const SHARD_PAGES: u64 = 64;
/// A page that was not sent for this many rounds may be replaced.
const KEPT_ROUNDS: u32 = 2;

/// Result of updating a page in the cache.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CacheUpdate {
    /// A delta was appended. Holds the checksum of the new content.
    Delta(u32),
    /// The page was cached, but changed too much for a delta.
    Changed,
    /// The page was not cached.
    New,
}

#[derive(Default)]
struct Shard {
    slots: HashMap<u64, usize>,
    content: Vec<u8>,
    owners: Vec<SlotOwner>,
    /// Slot at which the search for a page to evict starts.
    clock_hand: usize,
}

#[derive(Clone, Copy)]
struct SlotOwner {
    /// The cached page; `None` if the slot is free.
    page: Option<u64>,
    round: u32,
}

/// The last sent content of pages.
pub struct Cache {
    shards: Vec<Mutex<Shard>>,
    slots_per_shard: usize,
}

impl Cache {
    /// An empty cache that will hold at most `bytes` of content; memory is allocated as it fills.
    pub fn new(bytes: usize) -> Self {
        Self {
            shards: (0..SHARDS).map(|_| Mutex::default()).collect(),
            slots_per_shard: bytes / PAGE_SIZE / SHARDS,
        }
    }

    fn shard(&self, page: u64) -> MutexGuard<'_, Shard> {
        let index = page / SHARD_PAGES % SHARDS as u64;
        self.shards[usize::try_from(index).expect("there are few shards")]
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    /// Caches the `content` that is sent for `page` in `round`. Appends a delta to `out` if the change is small enough.
    pub fn update(&self, page: u64, round: u32, content: &[u8], out: &mut Vec<u8>) -> CacheUpdate {
        let mut shard = self.shard(page);
        let shard = &mut *shard;
        if let Some(&slot) = shard.slots.get(&page) {
            let kept = &mut shard.content[slot * PAGE_SIZE..][..PAGE_SIZE];
            let fits = delta::diff(kept, content, out);
            kept.copy_from_slice(content);
            shard.owners[slot].round = round;
            return if fits {
                CacheUpdate::Delta(delta::checksum(content))
            } else {
                CacheUpdate::Changed
            };
        }
        if let Some(slot) = shard.find_slot(round, self.slots_per_shard) {
            if let Some(gone) = shard.owners[slot].page.replace(page) {
                shard.slots.remove(&gone);
            }
            shard.owners[slot].round = round;
            shard.slots.insert(page, slot);
            shard.content[slot * PAGE_SIZE..][..PAGE_SIZE].copy_from_slice(content);
        }
        CacheUpdate::New
    }

    /// Invalidates `page`. Call when it is sent as zero or bypasses the cache, which makes the cached copy stale.
    pub fn forget(&self, page: u64) {
        let mut shard = self.shard(page);
        if let Some(slot) = shard.slots.remove(&page) {
            shard.owners[slot] = SlotOwner { page: None, round: 0 };
        }
    }

    /// Empties the cache and frees its memory.
    pub fn clear(&self) {
        for shard in &self.shards {
            *shard.lock().unwrap_or_else(PoisonError::into_inner) = Shard::default();
        }
    }

    /// Number of cached pages.
    pub fn pages(&self) -> usize {
        let kept = |shard: &Mutex<Shard>| shard.lock().unwrap_or_else(PoisonError::into_inner).slots.len();
        self.shards.iter().map(kept).sum()
    }
}

impl Shard {
    /// Finds a cache slot that is free, or whose page was not sent in a recent round.
    fn find_slot(&mut self, round: u32, slots: usize) -> Option<usize> {
        if self.owners.len() < slots {
            // Reserve the full capacity to avoid reallocation. Physical memory is used only once it is written.
            self.content.reserve_exact(slots * PAGE_SIZE - self.content.len());
            self.owners.push(SlotOwner { page: None, round: 0 });
            self.content.resize(self.owners.len() * PAGE_SIZE, 0);
            return Some(self.owners.len() - 1);
        }
        // Limits the search, so that a full shard of hot pages costs little.
        const SLOTS_CHECKED_MAX: usize = 8;
        for _ in 0..SLOTS_CHECKED_MAX.min(slots) {
            self.clock_hand = (self.clock_hand + 1) % slots;
            let owner = self.owners[self.clock_hand];
            if owner.page.is_none() || owner.round + KEPT_ROUNDS < round {
                return Some(self.clock_hand);
            }
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn page(byte: u8) -> Vec<u8> {
        vec![byte; PAGE_SIZE]
    }

    #[test]
    fn an_oversized_hot_set_stays_partly_cached() {
        let cache = Cache::new(SHARDS * 4 * PAGE_SIZE);
        let mut hits = [0; 6];
        for round in 2..8_u32 {
            for number in 0..512 {
                let mut out = Vec::new();
                let mut content = page(1);
                content[0] = u8::try_from(round).unwrap();
                if matches!(
                    cache.update(number, round, &content, &mut out),
                    CacheUpdate::Delta(_)
                ) {
                    hits[round as usize - 2] += 1;
                }
            }
        }
        // The 512 pages map to 8 shards, and each shard caches 4 pages.
        assert_eq!(hits, [0, 32, 32, 32, 32, 32]);
    }

    #[test]
    fn cache_evicts_a_cold_page() {
        let cache = Cache::new(SHARDS * PAGE_SIZE);
        let mut out = Vec::new();
        assert_eq!(cache.update(1, 2, &page(1), &mut out), CacheUpdate::New);
        assert_eq!(cache.update(2, 4, &page(2), &mut out), CacheUpdate::New);
        assert!(matches!(
            cache.update(1, 4, &page(1), &mut out),
            CacheUpdate::Delta(_)
        ));
        assert_eq!(cache.update(2, 7, &page(2), &mut out), CacheUpdate::New);
        assert!(matches!(
            cache.update(2, 8, &page(2), &mut out),
            CacheUpdate::Delta(_)
        ));
        assert_eq!((cache.pages(), out.len()), (1, 0));
        cache.clear();
        assert_eq!(cache.pages(), 0);
    }

    proptest! {
        /// Checks against a model of the target that every delta applies, for any mix of encodings.
        #[test]
        fn deltas_from_the_cache_reproduce_guest_pages_on_the_target(
            steps in prop::collection::vec((0_u64..200, any::<u8>(), 0_usize..PAGE_SIZE, 0_u8..8), 1..400),
        ) {
            let cache = Cache::new(SHARDS * 2 * PAGE_SIZE);
            let mut guest = vec![page(0); 200];
            let mut target = vec![page(0); 200];
            for (step, (number, byte, at, how)) in steps.into_iter().enumerate() {
                let index = usize::try_from(number).unwrap();
                match how {
                    0 => guest[index] = page(byte),
                    _ => guest[index][at] = byte,
                }
                let round = 2 + u32::try_from(step / 40).unwrap();
                let content = guest[index].clone();
                if how == 1 {
                    cache.forget(number);
                    target[index] = content;
                    continue;
                }
                let mut out = Vec::new();
                match cache.update(number, round, &content, &mut out) {
                    CacheUpdate::Delta(crc) => delta::patch(&mut target[index], &out, crc).unwrap(),
                    _ => target[index] = content,
                }
                prop_assert!(target[index] == guest[index]);
                prop_assert!(cache.pages() <= SHARDS * 2);
            }
        }
    }
}
