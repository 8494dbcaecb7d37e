//! Guest memory as numbered pages: the regions it consists of, runs of neighbouring pages, and sets of pages.

/// Size of a page, in bytes. Guest memory is a whole number of pages.
pub const PAGE_SIZE: usize = 4096;
/// Number of pages in a huge page of 2 MiB. Huge pages begin at the multiples of this page number.
pub const HUGE_PAGE_PAGES: u64 = 512;

/// One region of guest memory; both fields in bytes, multiples of [`PAGE_SIZE`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Region {
    /// Guest-physical address of the first byte.
    pub gpa: u64,
    /// Length in bytes.
    pub len: u64,
}

/// The guest's memory. Pages are numbered from 0 through the regions in order of their address, so page numbers are
/// dense and skip the gaps between regions.
pub type Layout = Vec<Region>;

/// A range of consecutive pages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Run {
    /// Number of the first page.
    pub first: u64,
    /// Number of pages.
    pub count: u64,
}

impl Run {
    /// Number of the page after the last.
    pub fn end(self) -> u64 {
        self.first.saturating_add(self.count)
    }
}

/// Appends pages to ascending `runs`, extending the last run if they are adjacent.
pub(crate) fn push_run(runs: &mut Vec<Run>, first: u64, count: u64) {
    match runs.last_mut() {
        Some(last) if last.end() == first => last.count += count,
        _ => runs.push(Run { first, count }),
    }
}

/// The end of each memory region as a page number. Used to split runs at region boundaries.
#[derive(Clone, Debug)]
pub(crate) struct RegionEnds(Vec<u64>);

impl RegionEnds {
    pub(crate) fn new(layout: &[Region]) -> Self {
        let ends = layout.iter().scan(0, |end, region| {
            *end += region.len / PAGE_SIZE as u64;
            Some(*end)
        });
        Self(ends.collect())
    }

    /// Splits `run` at region boundaries, in ascending order.
    pub(crate) fn split(&self, run: Run) -> impl Iterator<Item = Run> {
        let mut first = run.first;
        std::iter::from_fn(move || {
            (first < run.end()).then(|| {
                let region = self.0.partition_point(|end| *end <= first);
                let end = self.0.get(region).map_or(run.end(), |end| run.end().min(*end));
                let part = Run {
                    first,
                    count: end - first,
                };
                first = end;
                part
            })
        })
    }
}

/// Words of a bitmap that are tested for zero together. In the blackout nearly all words of a large guest are zero, and
/// such a test runs at the speed of memory.
const BLOCK_WORDS: usize = 64;

pub(crate) fn is_empty(words: &[u64]) -> bool {
    words.iter().fold(0, |all, word| all | word) == 0
}

/// The words that are not zero, each with its index.
fn occupied(words: &[u64]) -> impl Iterator<Item = (usize, u64)> {
    let blocks = words.chunks(BLOCK_WORDS).enumerate();
    blocks
        .filter(|(_, block)| !is_empty(block))
        .flat_map(|(number, block)| (number * BLOCK_WORDS..).zip(block.iter().copied()))
        .filter(|(_, word)| *word != 0)
}

/// A set of pages as a bitmap over dense page numbers, 64 pages a word, lowest page in the lowest bit.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PageSet {
    /// The bitmap's words.
    pub words: Vec<u64>,
}

impl PageSet {
    /// An empty set with space for `pages` pages.
    pub fn empty(pages: u64) -> Self {
        Self {
            words: vec![0; usize::try_from(pages.div_ceil(64)).expect("guest memory fits the address space")],
        }
    }

    /// A set with every page below `pages`.
    pub fn full(pages: u64) -> Self {
        let mut set = Self::empty(pages);
        set.words.fill(u64::MAX);
        if !pages.is_multiple_of(64)
            && let Some(last) = set.words.last_mut()
        {
            *last = (1 << (pages % 64)) - 1;
        }
        set
    }

    /// Number of pages in the set.
    pub fn count(&self) -> u64 {
        occupied(&self.words)
            .map(|(_, word)| u64::from(word.count_ones()))
            .sum()
    }

    /// Adds the pages of `run`, which must be within the size of the set.
    pub fn insert(&mut self, run: Run) {
        self.in_words(run, |word, bits| *word |= bits);
    }

    /// As [`Self::insert`]. Returns the number of pages that were not in the set.
    pub(crate) fn insert_counting(&mut self, run: Run) -> u64 {
        let mut added = 0;
        self.in_words(run, |word, bits| {
            added += u64::from((bits & !*word).count_ones());
            *word |= bits;
        });
        added
    }

    fn in_words(&mut self, run: Run, mut change: impl FnMut(&mut u64, u64)) {
        let mut page = run.first;
        while page < run.end() {
            let count = (64 - page % 64).min(run.end() - page);
            let bits = (u64::MAX >> (64 - count)) << (page % 64);
            change(
                &mut self.words[usize::try_from(page / 64).expect("the set holds the page")],
                bits,
            );
            page += count;
        }
    }

    /// Removes the pages of `run`, which must be within the size of the set.
    pub fn remove(&mut self, run: Run) {
        self.in_words(run, |word, bits| *word &= !bits);
    }

    /// Whether the page is in the set.
    pub fn contains(&self, page: u64) -> bool {
        let word = usize::try_from(page / 64).ok().and_then(|at| self.words.get(at));
        word.is_some_and(|word| word >> (page % 64) & 1 == 1)
    }

    /// The runs of the set, ascending.
    pub fn runs(&self) -> Vec<Run> {
        let mut rest = self.clone();
        rest.take_runs(&mut 0, u64::MAX)
    }

    /// Returns up to `max` pages in ascending order, starting at word `*from`. Advances `*from` past these pages, and
    /// resets it to 0 at the end of the set.
    pub fn next_pages(&self, from: &mut usize, max: usize) -> Vec<u64> {
        let mut pages = Vec::new();
        while let Some(word) = self.words.get(*from) {
            if pages.len() + word.count_ones() as usize > max {
                return pages;
            }
            pages.extend(
                (0..64)
                    .filter(|bit| word >> bit & 1 == 1)
                    .map(|bit| *from as u64 * 64 + bit),
            );
            *from += 1;
        }
        *from = 0;
        pages
    }

    /// Removes the lowest pages from the set, at most `max`, and returns them as ascending runs. No page is below
    /// word `*from`, which advances, so that emptying the set takes one pass over it.
    pub fn take_runs(&mut self, from: &mut usize, max: u64) -> Vec<Run> {
        let mut runs: Vec<Run> = Vec::new();
        let mut left = max;
        while let Some(word) = self.words.get_mut(*from) {
            while *word != 0 && left > 0 {
                let bit = word.trailing_zeros();
                let count = u64::from((*word >> bit).trailing_ones()).min(left);
                *word &= !((u64::MAX >> (64 - count)) << bit);
                push_run(&mut runs, *from as u64 * 64 + u64::from(bit), count);
                left -= count;
            }
            if left == 0 {
                break;
            }
            *from += 1;
            while from.is_multiple_of(BLOCK_WORDS)
                && self.words.get(*from..*from + BLOCK_WORDS).is_some_and(is_empty)
            {
                *from += BLOCK_WORDS;
            }
        }
        runs
    }

    /// Empties the set, and passes each word that was not zero to `take`, with its index.
    pub(crate) fn drain_words(&mut self, take: impl FnMut(usize, u64)) {
        let count = self.words.len() as u64 * 64;
        self.drain_words_of(Run { first: 0, count }, take);
    }

    /// As [`Self::drain_words`], for only the words that contain the pages of `run`.
    pub(crate) fn drain_words_of(&mut self, run: Run, mut take: impl FnMut(usize, u64)) {
        let length = self.words.len();
        let clamp = |word: u64| usize::try_from(word).map_or(length, |word| word.min(length));
        let (start, end) = (clamp(run.first / 64), clamp(run.end().div_ceil(64)));
        let blocks = self.words[start..end].chunks_mut(BLOCK_WORDS).enumerate();
        for (number, block) in blocks.filter(|(_, block)| !is_empty(block)) {
            for (index, word) in (start + number * BLOCK_WORDS..)
                .zip(block)
                .filter(|(_, word)| **word != 0)
            {
                take(index, std::mem::take(word));
            }
        }
    }

    /// Adds every page of `other`, which must be of the same size.
    pub fn merge(&mut self, other: &Self) {
        assert_eq!(
            self.words.len(),
            other.words.len(),
            "page sets of one guest have one size"
        );
        occupied(&other.words).for_each(|(index, word)| self.words[index] |= word);
    }

    /// Adds the pages of `words`, a bitmap of `pages` pages of which the lowest is page `first`. The set must have space
    /// for them; bits of `words` beyond `pages` are ignored.
    pub fn merge_at(&mut self, first: u64, words: &[u64], pages: u64) {
        let shift = first % 64;
        let start = usize::try_from(first / 64).expect("page sets fit the address space");
        let whole = usize::try_from(pages.div_ceil(64)).expect("page sets fit the address space");
        for (index, word) in occupied(&words[..whole.min(words.len())]) {
            let left = pages - index as u64 * 64;
            let word = if left < 64 { word & ((1 << left) - 1) } else { word };
            if word == 0 {
                continue;
            }
            self.words[start + index] |= word << shift;
            if shift != 0 && word >> (64 - shift) != 0 {
                self.words[start + index + 1] |= word >> (64 - shift);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    fn members(words: &[u64]) -> BTreeSet<u64> {
        (0..words.len() as u64 * 64)
            .filter(|page| words[(page / 64) as usize] >> (page % 64) & 1 == 1)
            .collect()
    }

    proptest! {
        #[test]
        fn page_set_finds_all_pages_in_a_sparse_bitmap(
            pages in proptest::collection::btree_set(0_u64..20_000, 0..6),
            first in 0_u64..200,
            max in 1_u64..4,
        ) {
            let mut sparse = PageSet::empty(20_000);
            pages.iter().for_each(|&first| sparse.insert(Run { first, count: 1 }));
            prop_assert_eq!(sparse.count(), pages.len() as u64);
            let mut moved = PageSet::empty(first + 20_000);
            moved.merge_at(first, &sparse.words, 20_000);
            prop_assert!(members(&moved.words).into_iter().eq(pages.iter().map(|page| page + first)));
            let mut merged = PageSet::empty(20_000);
            merged.merge(&sparse);
            let mut from = 0;
            let runs = (0..pages.len()).flat_map(|_| merged.take_runs(&mut from, max));
            let taken: Vec<u64> = runs.flat_map(|run| run.first..run.end()).collect();
            prop_assert_eq!(taken, Vec::from_iter(pages));
        }

        #[test]
        fn merge_at_applies_the_offset_and_keeps_existing_pages(
            before in proptest::collection::vec(any::<u64>(), 8),
            words in proptest::collection::vec(any::<u64>(), 4),
            first in 0u64..256,
            pages in 0u64..=256,
        ) {
            let mut into = PageSet { words: before.clone() };
            into.merge_at(first, &words, pages);
            let mut want = members(&before);
            want.extend(members(&words).into_iter().filter(|&page| page < pages).map(|page| page + first));
            prop_assert_eq!(members(&into.words), want);
        }
    }

    #[test]
    fn a_page_set_is_emptied_as_ascending_runs_without_losing_a_page() {
        let runs = [(0, 1), (3, 61), (64, 1), (66, 200), (400, 3), (511, 1)]
            .map(|(first, count)| Run { first, count });
        for max in [1, 2, 7, 64, 100, 1000] {
            let mut set = PageSet::empty(512);
            runs.iter().for_each(|run| set.insert(*run));
            let (mut from, mut taken) = (0, Vec::new());
            loop {
                let some = set.take_runs(&mut from, max);
                let pages: Vec<u64> = some.iter().flat_map(|run| run.first..run.end()).collect();
                assert!(pages.len() as u64 <= max);
                if pages.is_empty() {
                    break;
                }
                taken.extend(pages);
            }
            assert_eq!(
                taken,
                runs.iter()
                    .flat_map(|run| run.first..run.end())
                    .collect::<Vec<_>>()
            );
            assert_eq!(set.count(), 0);
        }
        let mut set = PageSet::full(512);
        assert_eq!(
            set.take_runs(&mut 0, 300),
            [Run { first: 0, count: 300 }],
            "a run goes on across words"
        );
        assert_eq!(set.count(), 212);
    }

    #[test]
    fn a_run_is_split_at_the_end_of_a_region() {
        let page = PAGE_SIZE as u64;
        let ends = RegionEnds::new(&[3, 1, 6].map(|pages| Region {
            gpa: 0,
            len: pages * page,
        }));
        let parts = |first, count| {
            ends.split(Run { first, count })
                .map(|r| (r.first, r.count))
                .collect::<Vec<_>>()
        };
        assert_eq!(parts(0, 10), [(0, 3), (3, 1), (4, 6)]);
        assert_eq!(parts(1, 2), [(1, 2)]);
        assert_eq!(parts(5, 1), [(5, 1)]);
    }

    #[test]
    fn a_full_page_set_has_exactly_the_requested_pages() {
        for pages in [0, 1, 63, 64, 65, 128, 1000] {
            assert_eq!(PageSet::full(pages).count(), pages);
        }
    }
}
