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

use crate::pages::{PageSet, Run};

/// Larger guests (above 64 GiB) are sent in order of address, since two more page sets would cost more memory than
/// they are worth.
const DEFERRABLE_PAGES_MAX: u64 = 1 << 24;

/// The pages that still have to be sent to the target.
#[derive(Debug)]
pub(super) struct PageQueue {
    pending: PageSet,
    pending_pages: u64,
    /// Index at which the search in `pending` starts; all earlier words are zero.
    cursor: usize,
    hot: PageSet,
    hot_pages: u64,
    rewritten: PageSet,
    rewritten_pages: u64,
    /// Pages of this round that were deferred to the next one.
    deferred: u64,
    /// Whether `pending` is temporarily moved out, to be merged with the dirty log.
    lent: bool,
    /// Seeded bug for checking the tests: drop pages that were deferred because the guest rewrote them.
    drop_deferred: bool,
}

impl PageQueue {
    /// Creates a queue that contains all pages in `0..pages`.
    pub fn full(pages: u64, drop_deferred: bool) -> Self {
        let deferrable = if pages <= DEFERRABLE_PAGES_MAX { pages } else { 0 };
        Self {
            pending: PageSet::full(pages),
            pending_pages: pages,
            cursor: 0,
            hot: PageSet::empty(deferrable),
            hot_pages: 0,
            rewritten: PageSet::empty(deferrable),
            rewritten_pages: 0,
            deferred: 0,
            lent: false,
            drop_deferred,
        }
    }

    /// Whether pages can be deferred.
    pub fn can_defer(&self) -> bool {
        !self.rewritten.words.is_empty()
    }

    /// For a large guest, lends out the set of unsent pages, to avoid allocating a second set. The caller merges the
    /// dirty log into it and returns it through [`PageQueue::next_round`].
    pub fn lend(&mut self) -> Option<PageSet> {
        if self.can_defer() || self.lent {
            return None;
        }
        self.lent = true;
        Some(std::mem::take(&mut self.pending))
    }

    /// Removes and returns all unsent pages.
    pub fn take_all(&mut self) -> PageSet {
        let can_defer = self.can_defer();
        let [mut all, hot, rewritten] =
            [&mut self.pending, &mut self.hot, &mut self.rewritten].map(std::mem::take);
        if can_defer {
            all.merge(&hot);
            all.merge(&rewritten);
        }
        (self.pending_pages, self.hot_pages, self.rewritten_pages) = (0, 0, 0);
        all
    }

    /// Number of pages that the target is known to be missing.
    pub fn remaining(&self) -> u64 {
        self.left_in_round() + self.rewritten_pages
    }

    /// Number of unsent pages in the current round.
    pub fn left_in_round(&self) -> u64 {
        self.pending_pages + self.hot_pages
    }

    /// Pages of this round that were deferred to the next one.
    pub fn deferred(&self) -> u64 {
        self.deferred
    }

    /// The next pages of the round, at most `max`; none when the round is complete.
    pub fn take(&mut self, max: u64) -> Vec<Run> {
        if self.pending_pages == 0 && self.hot_pages > 0 {
            std::mem::swap(&mut self.pending, &mut self.hot);
            std::mem::swap(&mut self.pending_pages, &mut self.hot_pages);
            self.cursor = 0;
        }
        // Passing the exact count stops the search at the last page of the set.
        let runs = self
            .pending
            .take_runs(&mut self.cursor, max.min(self.pending_pages));
        self.pending_pages -= runs.iter().map(|run| run.count).sum::<u64>();
        runs
    }

    /// Moves `rewritten`, the pages written since the round began, to the next round, whether or not they were already
    /// sent.
    pub fn defer_rewritten(&mut self, rewritten: &PageSet) {
        if !self.can_defer() {
            self.pending.merge(rewritten);
            self.pending_pages = self.pending.count();
            self.cursor = 0;
            return;
        }
        let cold = remove(&mut self.pending, rewritten);
        self.pending_pages -= cold;
        let hot = remove(&mut self.hot, rewritten);
        self.hot_pages -= hot;
        self.deferred += cold + hot;
        self.rewritten.merge(rewritten);
        self.rewritten_pages = self.rewritten.count();
    }

    /// Starts the next round with all unsent pages plus `dirty`, the pages written during the last round. Returns the
    /// number of pages that the guest wrote.
    pub fn next_round(&mut self, dirty: PageSet) -> u64 {
        if self.drop_deferred {
            self.rewritten.words.fill(0);
        }
        (self.cursor, self.deferred) = (0, 0);
        if std::mem::take(&mut self.lent) {
            let before = self.pending_pages;
            self.pending = dirty;
            self.pending_pages = self.pending.count();
            return self.pending_pages.saturating_sub(before);
        }
        self.pending.merge(&dirty);
        if !self.can_defer() {
            self.pending_pages = self.pending.count();
            return dirty.count();
        }
        // Rewritten pages are sent last; if the round was interrupted, `hot` is merged back into `pending`.
        self.pending.merge(&self.hot);
        std::mem::swap(&mut self.hot, &mut self.rewritten);
        self.rewritten.words.fill(0);
        self.rewritten_pages = 0;
        let (mut written, mut cold, mut hot) = (0, 0, 0);
        for ((pending, late), dirty) in self
            .pending
            .words
            .iter_mut()
            .zip(&self.hot.words)
            .zip(&dirty.words)
        {
            // Skip empty words quickly, because this loop also runs during the blackout.
            if *pending | late | dirty == 0 {
                continue;
            }
            written += u64::from((dirty | late).count_ones());
            *pending &= !late;
            cold += u64::from(pending.count_ones());
            hot += u64::from(late.count_ones());
        }
        (self.pending_pages, self.hot_pages) = (cold, hot);
        written
    }
}

/// Removes `which` from `set`; returns the number of pages removed.
fn remove(set: &mut PageSet, which: &PageSet) -> u64 {
    let mut removed = 0;
    for (word, which) in set.words.iter_mut().zip(&which.words) {
        removed += u64::from((*word & which).count_ones());
        *word &= !which;
    }
    removed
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
        queue.defer_rewritten(&set(&[7, 100, 299].into()));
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
    fn a_guest_too_large_for_deferring_is_sent_in_order_of_address() {
        let mut queue = PageQueue {
            hot: PageSet::empty(0),
            rewritten: PageSet::empty(0),
            ..PageQueue::full(PAGES, false)
        };
        queue.defer_rewritten(&set(&[7, 100].into()));
        assert_eq!(taken(&mut queue, 1000).len(), 300);
        queue.defer_rewritten(&set(&[9].into()));
        assert_eq!(taken(&mut queue, 1000), [9]);
        assert_eq!(queue.next_round(set(&[3].into())), 1);
        assert_eq!(taken(&mut queue, 1000), [3]);
        // Interrupt the round with one page left, and merge the dirty log into the lent set.
        queue.next_round(set(&[5].into()));
        let mut lent = queue.lend().unwrap();
        assert_eq!((queue.lend(), queue.remaining()), (None, 1));
        lent.merge(&set(&[8, 9].into()));
        assert_eq!(queue.next_round(lent), 2);
        assert_eq!(taken(&mut queue, 1000), [5, 8, 9]);
        assert_eq!(
            PageQueue::full(PAGES, false).lend(),
            None,
            "one that is not too large"
        );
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
                    queue.defer_rewritten(&set(&rewritten));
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
