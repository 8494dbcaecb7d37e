//! The parts of a disk that must be copied again, in bounded memory.

use std::ops::Range;

use super::BLOCK;

/// Maximum number of bits for all disks together (8 MiB). Only bitmap pages with set bits use physical memory.
const BITS_MAX: u64 = 64 << 20;
const WORD_BITS: u64 = u64::BITS as u64;

/// The marked parts of one disk. All ranges are in bytes, within the disk, and not empty.
#[derive(Debug)]
pub(super) struct Bitmap {
    disk_bytes: u64,
    bytes_per_bit: u64,
    words: Vec<u64>,
    /// Index at which the search for marks starts; all earlier words are zero.
    first_word: usize,
    marks: u64,
}

impl Bitmap {
    /// Creates the bitmap for a disk of `disk_bytes`. `total_bytes` is the size of all migrating disks.
    pub fn new(disk_bytes: u64, total_bytes: u64) -> Self {
        let bytes_per_bit = total_bytes.div_ceil(BITS_MAX).next_power_of_two().max(BLOCK);
        let words = disk_bytes.div_ceil(bytes_per_bit * WORD_BITS) as usize;
        Self {
            disk_bytes,
            bytes_per_bit,
            words: vec![0; words],
            first_word: words,
            marks: 0,
        }
    }

    /// The index of each word that `range` touches, with the mask of the range's bits in that word.
    fn masks(&self, range: Range<u64>) -> impl Iterator<Item = (usize, u64)> + use<> {
        let (first, last) = (
            range.start / self.bytes_per_bit,
            (range.end - 1) / self.bytes_per_bit,
        );
        (first / WORD_BITS..=last / WORD_BITS).map(move |word| {
            let below = first.saturating_sub(word * WORD_BITS);
            let above = ((word + 1) * WORD_BITS - 1).saturating_sub(last);
            (word as usize, (u64::MAX << below) & (u64::MAX >> above))
        })
    }

    pub fn mark(&mut self, range: Range<u64>) {
        for (index, mask) in self.masks(range) {
            self.marks += u64::from((mask & !self.words[index]).count_ones());
            self.words[index] |= mask;
            self.first_word = self.first_word.min(index);
        }
    }

    /// Whether all of `range` is marked.
    pub fn covers(&self, range: Range<u64>) -> bool {
        self.marks > 0 && (self.masks(range)).all(|(index, mask)| self.words[index] & mask == mask)
    }

    pub fn marked_bytes(&self) -> u64 {
        self.marks * self.bytes_per_bit
    }

    /// Removes the first marked range, and returns it.
    pub fn take_first(&mut self) -> Option<Range<u64>> {
        if self.marks == 0 {
            return None;
        }
        self.first_word += self.words[self.first_word..].iter().position(|word| *word != 0)?;
        let start =
            self.first_word as u64 * WORD_BITS + u64::from(self.words[self.first_word].trailing_zeros());
        let mut end = start;
        while let Some(word) = self.words.get((end / WORD_BITS) as usize)
            && let count @ 1.. = (word >> (end % WORD_BITS)).trailing_ones()
        {
            end += u64::from(count);
        }
        let range = start * self.bytes_per_bit..self.disk_bytes.min(end * self.bytes_per_bit);
        for (index, mask) in self.masks(range.clone()) {
            self.words[index] &= !mask;
        }
        self.marks -= end - start;
        Some(range)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn the_bitmap_behaves_like_a_set_of_blocks(steps in prop::collection::vec((0..320_u64, 1..140_u64, any::<bool>()), 0..20)) {
            let (mut bitmap, mut set) = (Bitmap::new(320 * BLOCK, 320 * BLOCK), BTreeSet::new());
            for (start, count, takes) in steps {
                let end = (start + count).min(320);
                let is_covered = (start..end).all(|block| set.contains(&block));
                prop_assert_eq!(bitmap.covers(start * BLOCK..end * BLOCK), is_covered);
                bitmap.mark(start * BLOCK..end * BLOCK);
                set.extend(start..end);
                if takes {
                    let start = *set.first().unwrap();
                    let end = (start..=320).find(|block| !set.remove(block)).unwrap();
                    prop_assert_eq!(bitmap.take_first(), Some(start * BLOCK..end * BLOCK));
                }
                prop_assert_eq!(bitmap.marked_bytes(), set.len() as u64 * BLOCK);
            }
        }
    }

    #[test]
    fn bitmap_of_a_huge_disk_is_capped_at_8_mib() {
        for (bytes, bytes_per_bit) in [(1 << 40, 16 << 10), (64 << 40, 1 << 20)] {
            let end = bytes - 512;
            let mut bitmap = Bitmap::new(end, end);
            assert_eq!(size_of_val(&*bitmap.words), 8 << 20);
            bitmap.mark(end - 512..end);
            assert_eq!(bitmap.take_first(), Some(bytes - bytes_per_bit..end));
            assert_eq!(bitmap.take_first(), None);
        }
    }
}
