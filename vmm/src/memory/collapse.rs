//! Restores huge pages after a post-copy, which splits them by its discards and places only small pages.
//!
//! khugepaged would take days for a large guest. Combining fills the holes of a huge page, so it is done only where
//! there are few: those of pages that arrived as zero between others.

use std::time::Duration;

use super::Memory;
use super::backing::{self, HUGE_PAGE, PAGE};
use super::holes;

/// Small pages in a huge one.
const PAGES: u64 = HUGE_PAGE / PAGE;
/// A huge page is made only if this many of its pages take memory already.
const ALLOCATED_MIN: u64 = PAGES * 3 / 4;
/// After so many failures in a row the kernel is too old, or has no free huge pages and compacts memory in vain.
const FAILURES_MAX: u32 = 64;
/// Pause after each attempt, during which a vCPU that accesses those pages waits.
const PAUSE: Duration = Duration::from_millis(1);

impl Memory {
    /// Combines small pages to huge ones, as far as the kernel can, while the guest runs. Ends early when
    /// `is_cancelled` or a snapshot begins. Returns the number of huge pages that were made or found.
    pub fn restore_huge_pages(&self, is_cancelled: impl Fn() -> bool) -> u64 {
        let (mut restored, mut failures) = (0, 0);
        for first in (0..self.pages() / PAGES).map(|number| number * PAGES) {
            if !self.huge_pages || failures == FAILURES_MAX || is_cancelled() {
                break;
            }
            if holes::allocated_pages(self.file(), first, PAGES) < ALLOCATED_MIN {
                continue;
            }
            // Pages that are write-protected or missing must stay as they are.
            let Some(unwatched) = self.begin_discard() else {
                break;
            };
            let ranges = self.ranges(first, PAGES).unwrap_or_default();
            let is_huge = match ranges[..] {
                [(index, offset, len)] => backing::collapse_range(self.region(index), offset, len),
                _ => false,
            };
            drop(unwatched);
            restored += u64::from(is_huge);
            failures = if is_huge { 0 } else { failures + 1 };
            std::thread::sleep(PAUSE);
        }
        restored
    }
}

#[cfg(test)]
mod tests {
    use drover_capabilities::{Capability, require};
    use drover_migration::codec::Run;
    use drover_migration::vm::{PAGE_SIZE, PageSet};

    use super::*;

    #[test]
    fn nearly_full_huge_pages_are_restored_and_sparse_ones_keep_their_holes() {
        if !require(&[Capability::Namespaces, Capability::HugePages]) {
            return;
        }
        let memory = Memory::new(8 * HUGE_PAGE, true).unwrap();
        let mut content = vec![7; usize::try_from(memory.bytes()).unwrap()];
        memory.write_pages(0, &content).unwrap();
        let mut holes = PageSet::empty(memory.pages());
        // Several of each, because the kernel may find no free huge page for one of them.
        for number in 0..8 {
            let (first, count) = (number * PAGES + 1, if number < 6 { 10 } else { 400 });
            holes.insert(Run { first, count });
            let [first, count] = [first, count].map(|pages| usize::try_from(pages).unwrap() * PAGE_SIZE);
            content[first..first + count].fill(0);
        }
        memory.discard(&holes).unwrap();
        assert_eq!(memory.restore_huge_pages(|| true), 0);
        let restored = memory.restore_huge_pages(|| false);
        assert!((1..=6).contains(&restored), "{restored}");
        for number in [6, 7] {
            assert_eq!(memory.hole_length(number * PAGES + 1, 400), 400);
        }
        let mut read = vec![1; content.len()];
        memory.read_file(0, &mut read).unwrap();
        assert!(read == content, "the content has changed");
    }
}
