//! A page set with an index of the huge pages that it occupies, so that no operation reads its empty parts.

use std::ops::Range;

use crate::pages::{HUGE_PAGE_PAGES, PageSet, Run, push_run};

const HUGE_PAGE_WORDS: usize = 8;
const _: () = assert!(HUGE_PAGE_WORDS as u64 * 64 == HUGE_PAGE_PAGES);

/// A set of pages. Its words are those of a [`PageSet`].
#[derive(Debug, Default)]
pub(super) struct IndexedSet {
    pages: PageSet,
    count: u64,
    /// The huge pages that may contain a page of the set.
    index: PageSet,
    /// All words of `index` before this one are zero.
    cursor: usize,
}

impl IndexedSet {
    /// An empty set with space for `pages` pages.
    pub fn empty(pages: u64) -> Self {
        Self {
            pages: PageSet::empty(pages),
            index: PageSet::empty(pages.div_ceil(HUGE_PAGE_PAGES)),
            ..Self::default()
        }
    }

    /// A set with every page below `pages`.
    pub fn full(pages: u64) -> Self {
        Self {
            pages: PageSet::full(pages),
            count: pages,
            index: PageSet::full(pages.div_ceil(HUGE_PAGE_PAGES)),
            cursor: 0,
        }
    }

    pub fn count(&self) -> u64 {
        self.count
    }

    pub fn into_pages(self) -> PageSet {
        self.pages
    }

    pub fn word(&self, at: usize) -> u64 {
        // Reading an untouched part of the bitmap would cost a page fault.
        if self.count == 0 { 0 } else { self.pages.words[at] }
    }

    /// Adds the pages `bits` of word `at`.
    pub fn insert(&mut self, at: usize, bits: u64) {
        self.count += u64::from((bits & !self.pages.words[at]).count_ones());
        self.pages.words[at] |= bits;
        let huge_page = at / HUGE_PAGE_WORDS;
        self.index.words[huge_page / 64] |= 1 << (huge_page % 64);
        self.cursor = self.cursor.min(huge_page / 64);
    }

    /// Removes the pages `bits` of word `at`. Returns how many of them were in the set.
    pub fn remove(&mut self, at: usize, bits: u64) -> u64 {
        let removed = u64::from((self.word(at) & bits).count_ones());
        if removed > 0 {
            self.pages.words[at] &= !bits;
            self.count -= removed;
        }
        removed
    }

    /// Moves all pages to `other`.
    pub fn move_to(&mut self, other: &mut Self) {
        while let Some((words, count)) = self.first_huge_page() {
            words.for_each(|at| other.insert(at, std::mem::take(&mut self.pages.words[at])));
            self.count -= count;
        }
    }

    /// Removes and returns the lowest pages, at most `max`. Only the first huge page of the result can have further
    /// pages in the set, so results that share a huge page all begin in it.
    pub fn take(&mut self, max: u64) -> Vec<Run> {
        let (mut runs, mut left) = (Vec::new(), max);
        while left > 0
            && let Some((mut words, count)) = self.first_huge_page()
            && (runs.is_empty() || count <= left)
        {
            let taken = count.min(left);
            for run in self.pages.take_runs(&mut words.start, taken) {
                push_run(&mut runs, run.first, run.count);
            }
            self.count -= taken;
            left -= taken;
        }
        runs
    }

    /// Removes and returns the lowest pages, as far as they are whole adjacent huge pages within `bounds`.
    pub fn take_run_within(&mut self, bounds: Run) -> Option<Run> {
        let mut taken: Option<Run> = None;
        while let Some((words, HUGE_PAGE_PAGES)) = self.first_huge_page()
            && let first = words.start as u64 * 64
            && taken.map_or(first >= bounds.first, |run| first == run.end())
            && first + HUGE_PAGE_PAGES <= bounds.end()
        {
            self.pages.words[words].fill(0);
            self.count -= HUGE_PAGE_PAGES;
            taken.get_or_insert(Run { first, count: 0 }).count += HUGE_PAGE_PAGES;
        }
        taken
    }

    /// The words of the lowest occupied huge page, and the number of pages in them.
    fn first_huge_page(&mut self) -> Option<(Range<usize>, u64)> {
        while self.count > 0 {
            let entries = &mut self.index.words[self.cursor];
            if *entries == 0 {
                self.cursor += 1;
                continue;
            }
            let first = (self.cursor * 64 + entries.trailing_zeros() as usize) * HUGE_PAGE_WORDS;
            let words = first..(first + HUGE_PAGE_WORDS).min(self.pages.words.len());
            let count: u32 = self.pages.words[words.clone()]
                .iter()
                .map(|word| word.count_ones())
                .sum();
            if count > 0 {
                return Some((words, count.into()));
            }
            *entries &= *entries - 1;
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn every_page_is_taken_once_and_only_the_first_huge_page_is_split(
            rounds in prop::collection::vec(prop::collection::vec((0_u64..99_000, 1_u64..900), 0..8), 2),
        ) {
            let [mut added, mut set] = [100_000; 2].map(IndexedSet::empty);
            for runs in rounds {
                let mut expected = PageSet::empty(100_000);
                runs.into_iter().for_each(|(first, count)| expected.insert(Run { first, count }));
                expected.clone().drain_words(|at, bits| added.insert(at, bits));
                added.move_to(&mut set);
                prop_assert_eq!((added.count(), set.count()), (0, expected.count()));
                let (mut taken, mut finished) = (Vec::new(), None);
                while set.count() > 0 {
                    let job = set.take(64);
                    let [first, last] = [job[0].first, job[job.len() - 1].end() - 1].map(|page| page / HUGE_PAGE_PAGES);
                    prop_assert!(Some(first) != finished && job.iter().map(|run| run.count).sum::<u64>() <= 64);
                    finished = (last != first).then_some(last);
                    job.iter().for_each(|run| push_run(&mut taken, run.first, run.count));
                }
                prop_assert_eq!(taken, expected.runs());
            }
        }
    }

    #[test]
    fn long_run_has_only_whole_huge_pages_of_the_set_within_its_bounds() {
        let huge = |first: u64, count: u64| Run {
            first: first * HUGE_PAGE_PAGES,
            count: count * HUGE_PAGE_PAGES,
        };
        let mut set = IndexedSet::full(10 * HUGE_PAGE_PAGES);
        set.remove(5 * HUGE_PAGE_WORDS, 1);
        assert_eq!(set.take_run_within(huge(1, 9)), None);
        assert_eq!(
            set.take_run_within(Run {
                first: 0,
                count: 1500
            }),
            Some(huge(0, 2))
        );
        assert_eq!(set.take_run_within(huge(0, 10)), Some(huge(2, 3)));
        assert_eq!(set.take_run_within(huge(0, 10)), None);
        assert_eq!(set.count(), 5 * HUGE_PAGE_PAGES - 1);
    }
}
