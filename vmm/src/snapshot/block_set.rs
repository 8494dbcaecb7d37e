//! A set of a disk's blocks, kept as runs: its memory and its work depend on their number, not on the disk's size.

use std::collections::BTreeMap;
use std::ops::Range;

/// Block numbers.
#[derive(Debug, Default)]
pub(super) struct BlockSet {
    /// The end of each run by its start. Runs do not touch.
    runs: BTreeMap<u64, u64>,
}

impl BlockSet {
    /// Adds blocks of which none is in the set.
    pub fn insert(&mut self, blocks: Range<u64>) {
        if blocks.is_empty() {
            return;
        }
        let end = self.runs.remove(&blocks.end).unwrap_or(blocks.end);
        let before = self.runs.range(..blocks.start).next_back();
        let joined = before.filter(|(_, end)| **end == blocks.start);
        let start = joined.map_or(blocks.start, |(start, _)| *start);
        self.runs.insert(start, end);
    }

    /// The first range within `blocks` of which no block is in the set.
    pub fn first_gap(&self, blocks: Range<u64>) -> Option<Range<u64>> {
        let before = self.runs.range(..=blocks.start).next_back();
        let start = before.map_or(blocks.start, |(_, end)| blocks.start.max(*end));
        let after = self.runs.range(start..).next();
        let end = after.map_or(blocks.end, |(next, _)| blocks.end.min(*next));
        (start < end).then_some(start..end)
    }

    /// The number of runs.
    pub fn runs(&self) -> usize {
        self.runs.len()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn gaps_and_runs_are_those_of_a_bitmap(ranges in proptest::collection::vec((0u64..60, 0u64..8), 0..30)) {
            let (mut set, mut bits) = (BlockSet::default(), [false; 70]);
            for (start, count) in ranges {
                let missing = (start..start + count).skip_while(|block| bits[*block as usize]);
                let missing: Vec<u64> = missing.take_while(|block| !bits[*block as usize]).collect();
                let gap = set.first_gap(start..start + count);
                prop_assert_eq!(gap.is_none(), missing.is_empty());
                let gap = gap.unwrap_or(0..0);
                prop_assert_eq!(gap.clone().collect::<Vec<_>>(), missing);
                set.insert(gap.clone());
                gap.for_each(|block| bits[block as usize] = true);
                prop_assert_eq!(set.runs(), bits.windows(2).filter(|pair| pair[0] && !pair[1]).count());
            }
        }
    }
}
