//! The pages that have arrived at least once. They are counted as they arrive, so the check at the end of the last
//! round, in the blackout, does not depend on the size of the guest.

use crate::pages::{PageSet, Run};

/// The pages of a guest that the target has received.
#[derive(Debug)]
pub(super) struct Coverage {
    /// The pages received so far. The set is freed once every page has arrived.
    arrived: PageSet,
    absent: u64,
}

impl Coverage {
    /// Starts tracking a guest of `pages` pages, none of which has arrived.
    pub fn new(pages: u64) -> Self {
        Self {
            arrived: PageSet::empty(pages),
            absent: pages,
        }
    }

    /// Number of pages that have never arrived.
    pub fn absent(&self) -> u64 {
        self.absent
    }

    /// Whether this page of the guest has arrived.
    pub fn contains(&self, page: u64) -> bool {
        self.absent == 0 || self.arrived.contains(page)
    }

    /// Marks the pages of `run` as arrived. Duplicates are allowed.
    pub fn insert(&mut self, run: Run) {
        if self.absent == 0 {
            return;
        }
        self.absent -= self.arrived.insert_counting(run);
        if self.absent == 0 {
            self.arrived = PageSet::default();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn duplicate_pages_are_counted_once() {
        let mut coverage = Coverage::new(200);
        coverage.insert(Run { first: 0, count: 130 });
        coverage.insert(Run {
            first: 60,
            count: 139,
        });
        assert_eq!(coverage.absent(), 1);
        assert!(coverage.contains(198) && !coverage.contains(199));
        coverage.insert(Run { first: 199, count: 1 });
        coverage.insert(Run { first: 0, count: 200 });
        assert_eq!(coverage.absent(), 0);
        assert!(coverage.contains(199) && coverage.arrived.words.is_empty());
    }
}
