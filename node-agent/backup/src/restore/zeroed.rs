//! The bounded list of the ranges that a restore could not read.

use drover_proto::backups::ZEROED_RANGES_MAX;
use drover_proto::v1::ZeroedRange;

#[derive(Default)]
pub struct Zeroed {
    /// Ranges that cover all unreadable parts, sorted by slot and offset.
    pub ranges: Vec<ZeroedRange>,
    /// The exact size of the unreadable parts.
    pub bytes: u64,
}

impl Zeroed {
    /// Adds a part, in any order. Joins ranges that touch, and the closest ones if there are too many.
    pub fn add(&mut self, slot: u32, offset: u64, length: u64) {
        self.bytes = self.bytes.saturating_add(length);
        let position = self
            .ranges
            .partition_point(|range| (range.slot, range.offset) < (slot, offset));
        self.ranges.insert(position, ZeroedRange { slot, offset, length });
        while let Some((gap, position)) = self.smallest_gap()
            && (gap == 0 || self.ranges.len() > ZEROED_RANGES_MAX)
        {
            let next = self.ranges.remove(position + 1);
            let range = &mut self.ranges[position];
            range.length = range.length.max(next.offset + next.length - range.offset);
        }
    }

    /// The size of the smallest gap within a disk, and the position of the range before it.
    fn smallest_gap(&self) -> Option<(u64, usize)> {
        let gap = |(position, pair): (usize, &[ZeroedRange])| {
            let bytes = pair[1].offset.saturating_sub(pair[0].offset + pair[0].length);
            (pair[0].slot == pair[1].slot).then_some((bytes, position))
        };
        self.ranges.windows(2).enumerate().filter_map(gap).min()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn ranges_are_bounded_and_cover_all_parts(parts in prop::collection::vec((0..3u32, 0..200u64), 0..200)) {
            let (mut zeroed, mut added) = (Zeroed::default(), BTreeSet::new());
            for (slot, offset) in parts {
                if added.insert((slot, offset)) {
                    zeroed.add(slot, offset, 1);
                }
            }
            let mut covered = Vec::new();
            for range in &zeroed.ranges {
                covered.extend((range.offset..range.offset + range.length).map(|offset| (range.slot, offset)));
            }
            prop_assert_eq!(zeroed.bytes, added.len() as u64);
            prop_assert!(zeroed.ranges.len() <= ZEROED_RANGES_MAX);
            prop_assert!(covered.is_sorted_by(|a, b| a < b));
            prop_assert!(added.iter().all(|part| covered.contains(part)));
            prop_assert!(added.len() > ZEROED_RANGES_MAX || covered.len() == added.len());
        }
    }
}
