//! Writes to random blocks of a whole disk, on command.
//!
//! The command alone decides their places and contents, so a program on the host can compute what the disk must hold.

use core::fmt;

use crate::page::{Content, Page, mix};
use crate::pattern::Random;

/// The line that the guest prints after the last write of a command.
pub const DONE: &str = "probe scattered";

/// The console command `scatter COUNT SEED RATE`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Scatter {
    /// Number of writes of 4 KiB.
    pub count: u64,
    /// Selects the places and the contents.
    pub seed: u64,
    /// Most writes a second.
    pub rate: u64,
}

impl Scatter {
    /// Reads a typed line; `None` if it is not this command.
    #[must_use]
    pub fn parse(line: &str) -> Option<Scatter> {
        let mut words = line.strip_prefix("scatter ")?.split_ascii_whitespace();
        let mut number = || words.next()?.parse::<u64>().ok();
        let (count, seed, rate) = (number()?, number()?, number()?);
        (rate > 0 && words.next().is_none()).then_some(Scatter { count, seed, rate })
    }

    /// The block that write number `index` goes to, on a disk of `blocks` blocks of 4 KiB.
    #[must_use]
    pub fn block(&self, index: u64, blocks: u64) -> u64 {
        Random::new(mix(self.seed).wrapping_add(index)).below(blocks)
    }

    /// Fills `page` with the content that is written to `block`. It does not compress.
    pub fn fill(&self, block: u64, page: &mut Page) {
        page.write(block, self.seed, Content::Random);
    }
}

impl fmt::Display for Scatter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "scatter {} {} {}", self.count, self.seed, self.rate)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::string::ToString;

    use super::*;

    const COMMAND: Scatter = Scatter {
        count: 800,
        seed: 1,
        rate: 1000,
    };

    #[test]
    fn a_command_needs_exactly_three_numbers_and_a_rate() {
        assert_eq!(Scatter::parse(&COMMAND.to_string()), Some(COMMAND));
        for line in [
            "scatter",
            "scatter 1 2",
            "scatter 1 2 0",
            "scatter 1 x 3",
            "scatter 1 2 3 4",
        ] {
            assert_eq!(Scatter::parse(line), None, "{line}");
        }
    }

    #[test]
    fn writes_cover_the_disk_and_differ_between_seeds() {
        let blocks = |seed| -> BTreeSet<u64> {
            let command = Scatter { seed, ..COMMAND };
            (0..command.count)
                .map(|index| command.block(index, 1 << 28))
                .collect()
        };
        let sixteenths: BTreeSet<u64> = blocks(1).iter().map(|block| block >> 24).collect();
        assert!(sixteenths.into_iter().eq(0..16));
        assert!(blocks(1).intersection(&blocks(2)).count() < 3);
    }
}
