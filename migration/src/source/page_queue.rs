//! Decides the send order of a round's pages, and which pages are deferred to the next round because the
//! guest has already rewritten them.
//!
//! ```text
//!            ┌ pending ── cold, in order of their numbers ─┐
//!  round r   │                                             ├──▶ sent
//!            └ hot ────── rewritten in round r - 1 ────────┘
//!                  │ found in the dirty log since the round began, whether sent already or not
//!                  ▼
//!                rewritten ──▶ hot of round r + 1
//! ```
//!
//! A page that was rewritten since the round began has to be sent in the next round anyway, so sending it now would
//! send it twice. A page that was rewritten once is likely to be written again soon and is sent last, when most is
//! known about it.
//!
//! **No page is lost here.** A page leaves the three sets only through [`PageQueue::take`], and a rewritten page
//! stays in them, or returns to them, even if the next dirty log does not contain it: peeking may have removed it
//! from the log.

use super::indexed_set::IndexedSet;
use crate::pages::{PageSet, Run};

/// The pages that still have to be sent to the target. No page is in two of its sets.
#[derive(Debug)]
pub(super) struct PageQueue {
    pending: IndexedSet,
    hot: IndexedSet,
    rewritten: IndexedSet,
    /// Pages of this round that were deferred to the next one.
    deferred: u64,
    /// The emptied set of the last dirty log. Faulting in a new one takes longer than reading it.
    spare: Option<PageSet>,
    /// The ranges outside of which the next dirty log is empty, if they are known.
    dirty_ranges: Option<Vec<Run>>,
    /// Seeded bug for checking the tests: drop pages that were deferred because the guest rewrote them.
    drop_deferred: bool,
}

impl PageQueue {
    /// Creates a queue that contains all pages in `0..pages`.
    pub fn full(pages: u64, drop_deferred: bool) -> Self {
        Self {
            pending: IndexedSet::full(pages),
            hot: IndexedSet::empty(pages),
            rewritten: IndexedSet::empty(pages),
            deferred: 0,
            spare: None,
            dirty_ranges: None,
            drop_deferred,
        }
    }

    /// An empty set for the next dirty log, if one is left from the last.
    pub fn take_spare(&mut self) -> Option<PageSet> {
        self.spare.take()
    }

    /// Announces that all pages of the next dirty log, and only of that one, are within `ranges`.
    pub fn set_dirty_ranges(&mut self, ranges: Option<Vec<Run>>) {
        self.dirty_ranges = ranges;
    }

    /// Keeps `set` for the next dirty log, without its pages.
    pub fn keep_spare(&mut self, mut set: PageSet) {
        drain(&mut set, self.dirty_ranges.take(), |_, _| {});
        self.spare = Some(set);
    }

    /// Removes and returns all unsent pages. No page can be added afterwards.
    pub fn take_all(&mut self) -> PageSet {
        self.hot.move_to(&mut self.pending);
        self.rewritten.move_to(&mut self.pending);
        // The other sets are kept, because freeing them could lengthen the blackout.
        std::mem::take(&mut self.pending).into_pages()
    }

    /// Number of pages that the target is known to be missing.
    pub fn remaining(&self) -> u64 {
        self.left_in_round() + self.rewritten.count()
    }

    /// Number of unsent pages in the current round.
    pub fn left_in_round(&self) -> u64 {
        self.pending.count() + self.hot.count()
    }

    /// Pages of this round that were deferred to the next one.
    pub fn deferred(&self) -> u64 {
        self.deferred
    }

    /// The next pages of the round, at most `max`; none when the round is complete.
    pub fn take(&mut self, max: u64) -> Vec<Run> {
        match self.pending.count() {
            0 => self.hot.take(max),
            _ => self.pending.take(max),
        }
    }

    /// The next pages of the round as one run of any length, if they begin within `bounds`. It ends there too.
    pub fn take_run_within(&mut self, bounds: Run) -> Option<Run> {
        self.pending.take_run_within(bounds)
    }

    /// Moves `rewritten`, the pages written since the round began, to the next round, whether or not they were already
    /// sent.
    pub fn defer_rewritten(&mut self, mut rewritten: PageSet) {
        drain(&mut rewritten, self.dirty_ranges.take(), |at, bits| {
            self.deferred += self.pending.remove(at, bits) + self.hot.remove(at, bits);
            self.rewritten.insert(at, bits);
        });
        self.spare = Some(rewritten);
    }

    /// Starts the next round with all unsent pages.
    pub fn requeue_rewritten(&mut self) {
        if self.drop_deferred {
            self.rewritten.take(u64::MAX);
        }
        self.deferred = 0;
        // Pages are left in `hot` if the round was interrupted.
        self.hot.move_to(&mut self.pending);
        std::mem::swap(&mut self.hot, &mut self.rewritten);
    }

    /// Starts the next round with all unsent pages plus `dirty`, the pages written during the last round. Returns the
    /// number of pages that the guest wrote.
    pub fn next_round(&mut self, mut dirty: PageSet) -> u64 {
        self.requeue_rewritten();
        let mut written = self.hot.count();
        drain(&mut dirty, self.dirty_ranges.take(), |at, bits| {
            let cold = bits & !self.hot.word(at);
            written += u64::from(cold.count_ones());
            self.pending.insert(at, cold);
        });
        self.spare = Some(dirty);
        written
    }
}

/// As [`PageSet::drain_words`], for a dirty log that is empty outside of `ranges`.
fn drain(log: &mut PageSet, ranges: Option<Vec<Run>>, mut take: impl FnMut(usize, u64)) {
    let Some(ranges) = ranges else {
        return log.drain_words(take);
    };
    for range in ranges {
        log.drain_words_of(range, &mut take);
    }
    debug_assert_eq!(log.count(), 0, "the VM's dirty ranges contain all dirty pages");
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    const PAGES: u64 = 300;

    fn set(pages: &BTreeSet<u64>) -> PageSet {
        let mut set = PageSet::empty(PAGES);
        pages
            .iter()
            .for_each(|&first| set.insert(Run { first, count: 1 }));
        set
    }

    fn pages() -> impl Strategy<Value = BTreeSet<u64>> {
        prop::collection::btree_set(0..PAGES, 0..40)
    }

    fn taken(queue: &mut PageQueue, max: u64) -> Vec<u64> {
        let runs = queue.take(max);
        runs.iter().flat_map(|run| run.first..run.end()).collect()
    }

    #[test]
    fn a_rewritten_unsent_page_moves_to_the_end_of_the_next_round() {
        let mut queue = PageQueue::full(PAGES, false);
        assert_eq!(taken(&mut queue, 100), (0..100).collect::<Vec<_>>());
        // Page 7 was already sent; pages 100 and 299 were not.
        queue.defer_rewritten(set(&[7, 100, 299].into()));
        assert_eq!(
            (queue.left_in_round(), queue.deferred(), queue.remaining()),
            (198, 2, 201)
        );
        assert_eq!(taken(&mut queue, 1000), (101..299).collect::<Vec<_>>());
        assert_eq!(taken(&mut queue, 1000), [0; 0]);
        assert_eq!(queue.next_round(set(&[7, 200].into())), 4);
        assert_eq!(taken(&mut queue, 1000), [200]);
        assert_eq!(taken(&mut queue, 1000), [7, 100, 299]);
        assert_eq!(queue.remaining(), 0);
    }

    #[test]
    fn the_set_of_a_dirty_log_is_reused_empty() {
        let mut queue = PageQueue::full(PAGES, false);
        queue.defer_rewritten(set(&[7, 100].into()));
        assert_eq!(queue.take_spare(), Some(PageSet::empty(PAGES)));
        queue.next_round(set(&[299].into()));
        assert_eq!(queue.take_spare(), Some(PageSet::empty(PAGES)));
    }

    #[test]
    fn dirty_ranges_lose_no_page_at_their_edges_and_apply_to_one_log() {
        let mut queue = PageQueue::full(PAGES, false);
        taken(&mut queue, PAGES);
        let ranges = [(63, 2), (200, 1000), (5000, 1)].map(|(first, count)| Run { first, count });
        queue.set_dirty_ranges(Some(ranges.into()));
        queue.next_round(set(&[63, 64, 200, 299].into()));
        queue.next_round(set(&[130].into()));
        assert_eq!(taken(&mut queue, PAGES), [63, 64, 130, 200, 299]);
    }

    proptest! {
        /// Checks against a model of plain sets: for any rewritten and dirty pages, each unsent page is sent once per
        /// round or stays unsent.
        #[test]
        fn no_page_is_lost_or_sent_twice_in_a_round(rounds in prop::collection::vec((prop::collection::vec((1_u64..150, pages()), 1..6), pages()), 1..6)) {
            let mut queue = PageQueue::full(PAGES, false);
            let mut unsent: BTreeSet<u64> = (0..PAGES).collect();
            for (steps, dirty) in rounds {
                let mut sent = BTreeSet::new();
                let (mut deferred, mut seen_of_all) = (BTreeSet::new(), BTreeSet::new());
                for (max, rewritten) in steps.into_iter().chain([(PAGES, BTreeSet::new()), (PAGES, BTreeSet::new())]) {
                    for page in taken(&mut queue, max) {
                        prop_assert!(unsent.contains(&page) && !deferred.contains(&page));
                        prop_assert!(sent.insert(page), "page {page} was sent twice");
                    }
                    deferred.extend(rewritten.iter().copied().filter(|page| unsent.contains(page) && !sent.contains(page)));
                    seen_of_all.extend(rewritten.iter().copied());
                    queue.defer_rewritten(set(&rewritten));
                    prop_assert_eq!(queue.deferred(), deferred.len() as u64);
                    prop_assert_eq!(queue.remaining(), (&(&unsent - &sent) | &seen_of_all).len() as u64);
                }
                prop_assert_eq!(queue.left_in_round(), 0);
                // Rewritten pages stay queued whether or not the dirty log contains them.
                unsent = &(&(&unsent - &sent) | &seen_of_all) | &dirty;
                let written = queue.next_round(set(&dirty));
                prop_assert_eq!(written, (&seen_of_all | &dirty).len() as u64);
                prop_assert_eq!(queue.remaining(), unsent.len() as u64);
            }
        }
    }
}
