//! A set of blocks of one disk, as a bitmap.

use std::fmt;
use std::ops::Range;

use drover_proto::backups::AUDIT_STRIPE_BYTES;
use drover_proto::v1::AuditSlice;

use crate::{DISK_BYTES_MAX, block_bytes};

/// Number of blocks in one word of a bitmap. The lowest bit stands for the first of them.
pub const WORD_BLOCKS: u64 = 64;

/// The words of a bitmap that hold `blocks`: the index of each, and the bits of these blocks.
pub fn words_of(blocks: Range<u64>) -> impl Iterator<Item = (usize, u64)> {
    let Range { start, end } = blocks;
    let words = if start < end {
        start / WORD_BLOCKS..end.div_ceil(WORD_BLOCKS)
    } else {
        0..0
    };
    words.map(move |word| {
        let first = word * WORD_BLOCKS;
        let (below, above) = (
            start.saturating_sub(first),
            WORD_BLOCKS.saturating_sub(end - first),
        );
        (word as usize, (u64::MAX << below) & (u64::MAX >> above))
    })
}

/// The runs of `blocks` that `slice` contains.
fn runs_in(slice: AuditSlice, blocks: Range<u64>, block_bytes: u64) -> impl Iterator<Item = Range<u64>> {
    let (mut next, end) = (blocks.start, blocks.end);
    let find = move |mut block: u64, is_member: bool| {
        while block < end && slice.contains(block * block_bytes) != is_member {
            block = (block + 1).next_multiple_of(AUDIT_STRIPE_BYTES / block_bytes);
        }
        block.min(end)
    };
    std::iter::from_fn(move || {
        let start = find(next, true);
        next = find(start, false);
        (start < next).then_some(start..next)
    })
}

/// A set of [blocks](crate::block_bytes) of a disk. Blocks are numbered from 0, and the last one may be short.
#[derive(Clone, PartialEq, Eq)]
pub struct ChangedBlocks {
    disk_bytes: u64,
    words: Vec<u64>,
}

impl ChangedBlocks {
    /// An empty set for a disk of `disk_bytes`, which is limited to [`DISK_BYTES_MAX`].
    pub fn new(disk_bytes: u64) -> Self {
        let disk_bytes = disk_bytes.min(DISK_BYTES_MAX);
        let words = disk_bytes.div_ceil(block_bytes(disk_bytes) * WORD_BLOCKS);
        Self {
            disk_bytes,
            words: vec![0; words as usize],
        }
    }

    /// The size of the disk in bytes.
    pub fn disk_bytes(&self) -> u64 {
        self.disk_bytes
    }

    /// The size of a block in bytes.
    pub fn block_bytes(&self) -> u64 {
        block_bytes(self.disk_bytes)
    }

    /// The number of blocks in the set.
    pub fn count(&self) -> u64 {
        self.words.iter().map(|word| u64::from(word.count_ones())).sum()
    }

    /// Whether the block with this number is in the set.
    pub fn contains(&self, block: u64) -> bool {
        let word = self.words.get((block / WORD_BLOCKS) as usize);
        word.is_some_and(|word| (word >> (block % WORD_BLOCKS)) & 1 == 1)
    }

    /// The numbers of the blocks in the set, as ascending ranges that do not touch.
    pub fn runs(&self) -> impl Iterator<Item = Range<u64>> + '_ {
        let mut next = 0;
        std::iter::from_fn(move || {
            let start = self.find(next, true)?;
            next = self.find(start, false).unwrap_or(self.disk_blocks());
            Some(start..next)
        })
    }

    /// The runs of the set (true) and those of the other blocks of `slice` (false), in ascending order.
    pub fn runs_with(&self, slice: AuditSlice) -> impl Iterator<Item = (Range<u64>, bool)> + '_ {
        let (end, mut next) = (self.disk_blocks(), 0);
        // The empty run at the end yields the blocks after the last real one.
        let all = self.runs().chain(std::iter::once(end..end)).flat_map(move |run| {
            let gap = std::mem::replace(&mut next, run.end)..run.start;
            let others = runs_in(slice, gap, self.block_bytes());
            others.map(|other| (other, false)).chain([(run, true)])
        });
        all.filter(|(run, _)| !run.is_empty())
    }

    /// Adds every block that has one of the `len` bytes at offset `at`. Ignores bytes beyond the disk.
    pub fn mark(&mut self, at: u64, len: u64) {
        let (block, end) = (self.block_bytes(), at.saturating_add(len).min(self.disk_bytes));
        if at < end {
            words_of(at / block..end.div_ceil(block)).for_each(|(index, bits)| self.add_word(index, bits));
        }
    }

    /// Adds the blocks of one word of the bitmap. Ignores blocks beyond the disk.
    pub(super) fn add_word(&mut self, index: usize, bits: u64) {
        let blocks = self.disk_blocks();
        if let Some(word) = self.words.get_mut(index) {
            let beyond = WORD_BLOCKS.saturating_sub(blocks - index as u64 * WORD_BLOCKS);
            *word |= bits & (u64::MAX >> beyond);
        }
    }

    /// The words that are not zero, with their indexes.
    pub(super) fn words(&self) -> impl Iterator<Item = (usize, u64)> + '_ {
        (self.words.iter().copied().enumerate()).filter(|(_, bits)| *bits != 0)
    }

    /// Adds the range by which the disk has grown. The block size must stay the same.
    pub(super) fn grow(&mut self, disk_bytes: u64) {
        let old = std::mem::replace(self, Self::new(disk_bytes));
        old.words().for_each(|(index, bits)| self.add_word(index, bits));
        self.mark(old.disk_bytes, disk_bytes - old.disk_bytes);
    }

    fn disk_blocks(&self) -> u64 {
        self.disk_bytes.div_ceil(self.block_bytes())
    }

    /// The first block at or after `from` that is in the set, or with `!is_member` the first that is not.
    fn find(&self, from: u64, is_member: bool) -> Option<u64> {
        words_of(from..self.disk_blocks()).find_map(|(index, mask)| {
            let word = self.words[index];
            let found = mask & if is_member { word } else { !word };
            (found != 0).then(|| index as u64 * WORD_BLOCKS + u64::from(found.trailing_zeros()))
        })
    }
}

impl fmt::Debug for ChangedBlocks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} of {} blocks", self.count(), self.disk_blocks())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    const DISK_BYTES: u64 = 5 * AUDIT_STRIPE_BYTES + 512;

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn runs_with_a_slice_have_each_block_of_the_set_or_the_slice_once(
            writes in prop::collection::vec((0..DISK_BYTES, 0..AUDIT_STRIPE_BYTES), 0..4),
            (first, count, parts) in (0..5_u32, 0..5_u32, 0..5_u32),
        ) {
            let (mut set, slice) = (ChangedBlocks::new(DISK_BYTES), AuditSlice { first, count, parts });
            for (at, len) in writes {
                set.mark(at, len);
            }
            let found = set.runs_with(slice).flat_map(|(run, marked)| run.map(move |block| (block, marked)));
            let all = (0..set.disk_blocks()).map(|block| (block, set.contains(block)));
            let expected = all.filter(|(block, marked)| *marked || slice.contains(block * set.block_bytes()));
            prop_assert!(found.eq(expected));
        }
    }
}
