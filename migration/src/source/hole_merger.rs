//! Merges neighbouring holes of the first round into one frame: a sparsely populated guest is mostly holes, and one
//! frame for every 64 pages of them took longer than the content.
//!
//! ```text
//!  job of one run ── inside a known hole, or one found now? ──▶ pending, merged with the pending run before it
//!        │ no                                                     │ another job arrives, or the round ends
//!        ▼                                                        ▼
//!   page streams ◀─────────────────────────────────────────── one job: a run of zero pages
//! ```
//!
//! A hole stays valid while the guest runs: the dirty log was re-armed before the VM was queried, so a page that is
//! written in the meantime is sent in the next round anyway. For that round the answer is outdated, so each round
//! has its own [`HoleMerger`].
//!
//! Allocated memory is remembered too, one huge page at a time, because each hole query takes a lock that all streams
//! share.

use crate::pages::{HUGE_PAGE_PAGES, RegionEnds, Run};
use crate::vm::SourceVm;

/// Maximum length of a pending run, in pages (1 GiB). A pending run delays progress counts and failure detection.
const PENDING_PAGES_MAX: u64 = 1 << 18;

/// Maximum number of pages of one query (1 GiB). Before Linux 6.5 the VMM confirms a hole by reading it, at a few GiB a
/// second, and the engine reports no progress meanwhile.
const QUERY_PAGES_MAX: u64 = 1 << 18;

const NONE: Run = Run { first: 0, count: 0 };

/// Merges adjacent memory holes into one run, and caches the last extents that the VM reported.
#[derive(Debug)]
pub(super) struct HoleMerger {
    known: Run,
    pending: Run,
    /// The pages that the VM was last asked about in [`HoleMerger::is_allocated`], and its answer.
    extent: Run,
    is_extent_allocated: bool,
}

/// How to handle a run of the first round.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum MergeResult {
    /// The run is a hole and is now pending. Holds the previous pending run if that must be sent now.
    Pending(Option<Run>),
    /// Send the run normally.
    Send,
}

impl HoleMerger {
    pub fn new() -> Self {
        Self {
            known: NONE,
            pending: NONE,
            extent: NONE,
            is_extent_allocated: false,
        }
    }

    /// Makes `run` pending if it lies entirely in a hole. `pages` is the guest's number of pages.
    pub fn merge(&mut self, run: Run, pages: u64, regions: &RegionEnds, vm: &dyn SourceVm) -> MergeResult {
        if self.is_extent_allocated && is_within(run, self.extent) {
            return MergeResult::Send;
        }
        if !is_within(run, self.known) {
            let rest = Run {
                first: run.first,
                count: pages.saturating_sub(run.first).min(QUERY_PAGES_MAX),
            };
            let ahead = regions.split(rest).next().unwrap_or(NONE);
            self.known = Run {
                first: ahead.first,
                count: vm.known_zero_pages(ahead.first, ahead.count).min(ahead.count),
            };
        }
        if !is_within(run, self.known) {
            return MergeResult::Send;
        }
        if self.pending.count > 0 && self.pending.end() == run.first && self.pending.count < PENDING_PAGES_MAX
        {
            self.pending.count += run.count;
            return MergeResult::Pending(None);
        }
        MergeResult::Pending(
            Some(std::mem::replace(&mut self.pending, run)).filter(|before| before.count > 0),
        )
    }

    /// Whether the ascending `runs` lie in one huge page, and are known to contain no hole.
    pub fn is_allocated(&mut self, runs: &[Run], regions: &RegionEnds, vm: &dyn SourceVm) -> bool {
        let Some(&Run { first, .. }) = runs.first() else {
            return false;
        };
        let are_within = |extent| runs.iter().all(|run| is_within(*run, extent));
        if !are_within(self.extent) {
            let count = HUGE_PAGE_PAGES - first % HUGE_PAGE_PAGES;
            let extent = regions.split(Run { first, count }).next().unwrap_or(NONE);
            if !are_within(extent) {
                return false;
            }
            (self.extent, self.is_extent_allocated) = (extent, vm.is_allocated(extent.first, extent.count));
        }
        self.is_extent_allocated
    }

    /// The last hole that was found. A job that lies in it may have any length.
    pub fn known(&self) -> Run {
        self.known
    }

    /// Takes the pending run, which the caller must send.
    pub fn take(&mut self) -> Option<Run> {
        Some(std::mem::replace(&mut self.pending, NONE)).filter(|pending| pending.count > 0)
    }
}

fn is_within(run: Run, hole: Run) -> bool {
    run.first >= hole.first && run.end() <= hole.end()
}

#[cfg(test)]
pub(super) mod tests {
    use std::sync::Mutex;

    use proptest::prelude::*;

    use super::*;
    use crate::pages::{Layout, PAGE_SIZE, PageSet, Region, push_run};
    use drover_proto::ApiError;

    /// A fake VM that reports its holes and records the queries.
    #[derive(Default)]
    pub struct SparseVm {
        written: Vec<bool>,
        queries: Mutex<Vec<Run>>,
    }

    impl SourceVm for SparseVm {
        fn layout(&self) -> Layout {
            let page = PAGE_SIZE as u64;
            let (all, first) = (self.written.len() as u64, self.written.len() as u64 / 3);
            let region = |gpa, pages| Region {
                gpa,
                len: pages * page,
            };
            vec![region(0, first), region((first + 9) * page, all - first)]
        }
        fn known_zero_pages(&self, first: u64, count: u64) -> u64 {
            self.queries.lock().unwrap().push(Run { first, count });
            let from = usize::try_from(first).unwrap();
            let ahead = self.written[from..from + usize::try_from(count).unwrap()].iter();
            ahead.take_while(|written| !**written).count() as u64
        }
        fn is_allocated(&self, first: u64, count: u64) -> bool {
            self.queries.lock().unwrap().push(Run { first, count });
            (first..first + count).all(|page| self.written[usize::try_from(page).unwrap()])
        }
        fn start_dirty_log(&self) -> Result<(), ApiError> {
            unreachable!("it is asked for holes only")
        }
        fn stop_dirty_log(&self) {}
        fn fetch_dirty(&self, _: &mut PageSet) -> Result<(), ApiError> {
            unreachable!("it is asked for holes only")
        }
        fn read_pages(&self, _: u64, _: &mut [u8]) {}
        fn pause(&self) -> Result<(), ApiError> {
            unreachable!("it is asked for holes only")
        }
        fn save(&self) -> Result<Vec<u8>, ApiError> {
            unreachable!("it is asked for holes only")
        }
    }

    proptest! {
        /// For any memory content and job size: each page is sent once, as a hole only if it is one, and no query
        /// crosses the end of a region.
        #[test]
        fn every_page_is_sent_once_and_only_holes_are_sent_as_holes(
            written in proptest::collection::vec(proptest::bool::weighted(0.1), 6..400),
            job in 1_u64..40,
        ) {
            let vm = SparseVm { written, queries: Mutex::default() };
            let pages = vm.written.len() as u64;
            let regions = RegionEnds::new(&vm.layout());
            let (mut holes, mut merged, mut sent) = (HoleMerger::new(), Vec::new(), Vec::new());
            for first in (0..pages).step_by(usize::try_from(job).unwrap()) {
                let run = Run { first, count: job.min(pages - first) };
                match holes.merge(run, pages, &regions, &vm) {
                    MergeResult::Pending(before) => merged.extend(before),
                    MergeResult::Send => {
                        merged.extend(holes.take());
                        sent.push(run);
                    }
                }
            }
            merged.extend(holes.take());
            let mut seen: Vec<u64> = merged.iter().chain(&sent).flat_map(|run| run.first..run.end()).collect();
            seen.sort_unstable();
            prop_assert_eq!(seen, (0..pages).collect::<Vec<_>>());
            let is_hole = |page: u64| !vm.written[usize::try_from(page).unwrap()];
            prop_assert!(merged.iter().flat_map(|run| run.first..run.end()).all(is_hole));
            let third = pages / 3;
            let queries = vm.queries.lock().unwrap();
            prop_assert!(queries.iter().all(|run| run.first >= third || run.end() <= third), "{:?}", queries);
            // Neighbouring holes are merged.
            let mut joined = Vec::new();
            merged.iter().for_each(|run| push_run(&mut joined, run.first, run.count));
            prop_assert!(job > third || merged.len() <= joined.len() + 1, "{:?}", merged);
        }
    }

    #[test]
    fn hole_merger_limits_run_length_and_query_size() {
        let vm = SparseVm {
            written: vec![false; 3 << 18],
            queries: Mutex::default(),
        };
        let pages = vm.written.len() as u64;
        let regions = RegionEnds::new(&vm.layout());
        let (mut holes, mut merged) = (HoleMerger::new(), Vec::new());
        for first in (1 << 18..pages).step_by(64) {
            let MergeResult::Pending(before) = holes.merge(Run { first, count: 64 }, pages, &regions, &vm)
            else {
                panic!("page {first} is a hole");
            };
            merged.extend(before);
        }
        assert_eq!((merged.len(), merged[0].count), (1, PENDING_PAGES_MAX));
        let queries = vm.queries.lock().unwrap();
        let counts: Vec<u64> = queries.iter().map(|query| query.count).collect();
        assert_eq!(counts, [QUERY_PAGES_MAX; 2]);
    }

    #[test]
    fn an_allocated_huge_page_takes_two_queries() {
        let vm = SparseVm {
            written: (0..1536).map(|page| page != 1535).collect(),
            queries: Mutex::default(),
        };
        let (regions, mut holes) = (RegionEnds::new(&vm.layout()), HoleMerger::new());
        let mut is_allocated = |first| {
            let run = Run { first, count: 64 };
            assert_eq!(holes.merge(run, 1536, &regions, &vm), MergeResult::Send);
            holes.is_allocated(&[run], &regions, &vm)
        };
        assert!((0..1024).step_by(64).all(&mut is_allocated));
        assert_eq!(vm.queries.lock().unwrap().len(), 4);
        assert!(!is_allocated(1000), "it continues in another huge page");
        assert!(!is_allocated(1472));
    }
}
