//! Post-copy: the VM runs at its target before all of its pages are there. The page sets of both sides, without IO.
//!
//! ```text
//!  source                                               target
//!  ┌ Discard*, RoundEnd ──────────────────────────────▶ discards these pages; an access to one blocks
//!  └     ◀───────────────────────────────────────────── RoundAck             again for the pages written meanwhile
//!  pauses for good
//!  Discard*, RoundEnd{post_copy} ─────────────────────▶ discards the last few
//!        ◀───────────────────────────────────────────── RoundAck
//!  State ─────────────────────────────────────────────▶ restores
//!        ◀───────────────────────────────────────────── PageRequest{pages}   on the control channel, on each page fault;
//!  Pages* on the control channel, PageAnswer ─────────▶                       without pages once a second, as a keepalive
//!        ◀───────────────────────────────────────────── Ready                after the commit and the grant it runs
//!  Pages* on the page streams, in the background ─────▶ places them
//!        ◀───────────────────────────────────────────── Complete             the source ends
//! ```
//!
//! The target does not wait for an answer before its next request. Faulting pages have requests of their own, which go
//! first. Their neighbours follow as far as the window allows (see `window`).
//!
//! A page of the missing set is first *missing*, then *requested*, and leaves the set when it is placed. It is placed
//! whole and only where memory has no page yet ([`PostCopyVm::place_pages`]), so a page that arrives twice, on the
//! control channel and on a page stream, does no harm even if the guest has written to it in between. The source
//! always sends the same content, because it never runs again.
//!
//! **No content is ever invented.** A page outside the missing set is known to be the same as at the source, so where
//! memory has a hole there, the page is zero and is placed as zero. A page in the set comes from the source or not at
//! all: when the source is lost, every access to it fails and never reads zeroes ([`PostCopyVm::fail_missing`]).
//!
//! A missing page that arrives as zero may stay a hole ([`PostCopyVm::accept_zeros`]). It still leaves the set, and is
//! placed when it is accessed, so a guest's zero pages use no memory at the target.
//!
//! Only the control channel is essential. If a page stream breaks, the target requests the rest over the control
//! channel, which is slower. If the control channel breaks after Ready, the feature `RECONNECT` replaces it:
//!
//! ```text
//!  connects again, Join{token} ───────────────────────▶ checks the certificate and the token
//!        ◀───────────────────────────────────────────── Ready                again: the first one may have been lost
//!        ◀───────────────────────────────────────────── PageRequest{pages}   the awaited pages, then all other missing ones
//! ```
//!
//! Only the target's set of missing pages counts from then on, so it does not matter which pages were in flight.

mod window;

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::time::Duration;

use drover_proto::v1::PostCopyReceipt;
use drover_proto::{ApiError, Code};

use crate::codec::{BATCH_PAGES, MISSING_BYTES_MAX, Missing, Runs, bad_frame};
use crate::pages::{PageSet, Run, is_empty, push_run};
use crate::received::Received;
use window::Window;

/// Number of pages per background job. Kept small, so that a rate limit or a slow network does not delay the pages
/// around the next fault.
pub const PUSH_PAGES: u64 = 64;
/// The target sends a request at least this often, if only as a keepalive, unless it waits for an answer.
pub const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(1);
/// Factor for the idle timeout during post-copy, because a lost connection may cost the VM.
pub const TIMEOUT_FACTOR: u32 = 6;
/// How long a target waits for its source to connect again: long enough for a switch to reboot or a cable to be
/// replaced. The guest of a source host that has crashed hangs for as long, unless that host is confirmed off.
pub const RECONNECT_TIMEOUT: Duration = Duration::from_secs(15 * 60);

const WORDS_MAX: usize = MISSING_BYTES_MAX / size_of::<u64>();
/// Maximum number of requests in flight. Half of them are reserved for faulting pages.
const REQUESTS_MAX: usize = 128;
/// Maximum size of a request for pages that no thread waits for, because none is placed until all have arrived. At least
/// one word of a page set.
const PREFETCH_PAGES: usize = 64;
/// Size of the aligned block that is fetched around every fault. Small, because requests bypass the bandwidth cap.
const BLOCK_PAGES: u64 = 8;
/// Maximum number of pages that are fetched beyond that block.
const READAHEAD_PAGES: u64 = 64;
/// Maximum number of ranges of neighbours that wait for room in the window. Older ones are dropped.
const NEIGHBOUR_RANGES_MAX: usize = 64;
/// The smallest window once the page streams have ended, 1 MiB. The VM depends on two hosts until the rest has arrived.
const REST_PAGES_MIN: usize = 256;

/// A VM that can run before all its pages are there. `place_pages` and `place_zeros` are called from several threads
/// at the same time.
pub trait PostCopyVm: Sync {
    /// Discards these ascending runs, in a time that does not depend on the size of the guest. After the first call, an
    /// access to a page that memory does not hold blocks until `place_pages` or `place_zeros` has written it.
    fn discard(&self, runs: &[Run]) -> Result<(), ApiError>;
    /// Adds new page faults to `pages`. Waits for one, but no longer than `wait`.
    fn faults(&self, wait: Duration, pages: &mut Vec<u64>) -> Result<(), ApiError>;
    /// Places whole pages from `first` on, all of one region, except where memory already has one; wakes the threads
    /// that wait for them.
    fn place_pages(&self, first: u64, data: &[u8]) -> Result<(), ApiError>;
    /// Like `place_pages`, but fills the pages with zeros.
    fn place_zeros(&self, first: u64, count: u64) -> Result<(), ApiError>;
    /// Marks these missing pages, all in one region, as zero. To save memory, a VM whose discarded pages read as zero
    /// after `unregister` need not place them: `place_zeros` is called for each page that is accessed earlier.
    fn accept_zeros(&self, first: u64, count: u64) -> Result<(), ApiError> {
        self.place_zeros(first, count)
    }
    /// Marks the VM as ready for a grant. Called after the VM is verified and restored, and Ready was sent.
    fn ready_to_run(&self, received: Received) -> Result<(), ApiError>;
    /// Ends page fault handling. Called when no page is missing any more.
    fn unregister(&self) -> Result<(), ApiError>;
    /// The missing pages will never arrive. On return no thread waits for a page; an access to one of `missing`
    /// fails, and other pages that memory does not hold read as zero, which is their content.
    fn fail_missing(&self, missing: &PageSet, why: &ApiError);
}

/// The error for a VM that does not support post-copy.
pub fn unavailable() -> ApiError {
    ApiError::new(
        Code::PostCopyUnavailable,
        "this VMM cannot receive a VM by post-copy",
    )
}

/// Adds `dirty` to `missing`, which is at least as long, in one pass. Returns the newly added pages as messages, and
/// their number.
pub(crate) fn add_missing(missing: &mut PageSet, dirty: &PageSet) -> (Vec<Missing>, u64) {
    let (mut messages, mut added) = (Vec::new(), 0);
    let chunks = dirty
        .words
        .chunks(WORDS_MAX)
        .zip(missing.words.chunks_mut(WORDS_MAX));
    for (number, (dirty, known)) in chunks.enumerate() {
        if is_empty(dirty) {
            continue;
        }
        let mut new = Vec::with_capacity(dirty.len());
        for (dirty, known) in dirty.iter().zip(known) {
            new.push(*dirty & !*known);
            *known |= *dirty;
        }
        let first = new.iter().position(|word| *word != 0);
        let last = new.iter().rposition(|word| *word != 0);
        let Some((first, last)) = first.zip(last) else {
            continue;
        };
        let words = &new[first..=last];
        added += words.iter().map(|word| u64::from(word.count_ones())).sum::<u64>();
        messages.push(Missing {
            first: (number * WORDS_MAX + first) as u64 * 64,
            bitmap: words.iter().flat_map(|word| word.to_le_bytes()).collect(),
        });
    }
    (messages, added)
}

/// The pages that a message of the peer declares, for a guest of `total` pages.
pub(crate) fn missing_runs(missing: &Missing, total: u64) -> Result<Vec<Run>, ApiError> {
    check_missing(missing, total)?;
    let (chunks, _) = missing.bitmap.as_chunks::<8>();
    let words = chunks.iter().map(|chunk| u64::from_le_bytes(*chunk)).collect();
    let mut runs = PageSet { words }.take_runs(&mut 0, u64::MAX);
    runs.iter_mut().for_each(|run| run.first += missing.first);
    Ok(runs)
}

fn check_missing(missing: &Missing, total: u64) -> Result<(), ApiError> {
    let (chunks, rest) = missing.bitmap.as_chunks::<8>();
    let is_valid =
        rest.is_empty() && missing.bitmap.len() <= MISSING_BYTES_MAX && missing.first.is_multiple_of(64);
    if !is_valid {
        return Err(bad_frame(format!(
            "a bitmap of missing pages begins at page {} and has {} bytes, expected whole words of 64 \
             pages and at most {MISSING_BYTES_MAX} bytes",
            missing.first,
            missing.bitmap.len()
        )));
    }
    for (chunk, index) in chunks.iter().zip(0_u64..) {
        let first = missing.first.saturating_add(index * 64);
        let word = u64::from_le_bytes(*chunk);
        let outside = match total.saturating_sub(first) {
            0 => word,
            left @ 1..64 => word >> left,
            _ => 0,
        };
        if outside != 0 {
            return Err(bad_frame(format!(
                "the bitmap of missing pages from page {first} exceeds the guest's {total} pages"
            )));
        }
    }
    Ok(())
}

/// The source's side: the pages that are still to be sent, and the position to continue at.
#[derive(Debug, Default)]
pub struct UnsentPages {
    unsent: PageSet,
    cursor: usize,
}

impl UnsentPages {
    /// Starts with all pages in `unsent` pending.
    pub fn new(unsent: PageSet) -> Self {
        Self { unsent, cursor: 0 }
    }

    /// The target has requested these pages, which are sent immediately: they are not sent again, and the background
    /// transfer continues after them.
    pub fn mark_requested(&mut self, runs: &[Run]) {
        // The target may request pages during its restore, before the background transfer has started.
        if self.unsent.words.is_empty() {
            return;
        }
        for run in runs {
            self.unsent.remove(*run);
        }
        if let Some(last) = runs.last() {
            self.cursor = usize::try_from(last.first / 64).unwrap_or(0);
        }
    }

    /// Takes the next pages to send, in ascending order. Empty if none are left.
    pub fn take(&mut self) -> Vec<Run> {
        let runs = self.unsent.take_runs(&mut self.cursor, PUSH_PAGES);
        if !runs.is_empty() {
            return runs;
        }
        self.cursor = 0;
        self.unsent.take_runs(&mut self.cursor, PUSH_PAGES)
    }
}

/// Validates a page request and converts it to runs.
pub fn requested_runs(pages: &[u64], total: u64) -> Result<Vec<Run>, ApiError> {
    let ascending = pages.is_sorted_by(|one, next| one < next);
    if !ascending || pages.len() > BATCH_PAGES || pages.last().is_some_and(|last| *last >= total) {
        return Err(bad_frame(format!(
            "the target requested {} pages up to {:?}, expected at most {BATCH_PAGES} in ascending order \
             and below {total}",
            pages.len(),
            pages.last()
        )));
    }
    let mut runs = Vec::new();
    pages.iter().for_each(|page| push_run(&mut runs, *page, 1));
    Ok(runs)
}

/// How to handle a page fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FaultAction {
    /// The page is zero: place it as zero.
    Zero,
    /// Wait for the page, which has been or will be requested from the source.
    Wait,
}

/// The target's side: the missing pages, and those already requested.
#[derive(Debug)]
pub struct MissingPages {
    declared: PageSet,
    missing: PageSet,
    left: u64,
    requested: PageSet,
    /// Faulting pages whose request is not sent yet.
    queue: VecDeque<u64>,
    /// Pages around recent faults, the newest first.
    neighbours: VecDeque<Range<u64>>,
    /// Position for requesting the remaining pages once the page streams have ended; `None` when all are requested.
    cursor: Option<usize>,
    window: Window,
    requested_at: Duration,
    waiting: BTreeMap<u64, Duration>,
    faults: u64,
    latency_sum: Duration,
    latency_longest: Duration,
}

impl MissingPages {
    /// Starts tracking `missing`. Throughout this module, `now` is the time since any fixed instant.
    pub fn new(now: Duration, missing: PageSet) -> Self {
        let left = missing.count();
        Self {
            requested: PageSet {
                words: vec![0; missing.words.len()],
            },
            declared: missing.clone(),
            missing,
            left,
            queue: VecDeque::new(),
            neighbours: VecDeque::new(),
            cursor: Some(0),
            window: Window::default(),
            requested_at: now,
            waiting: BTreeMap::new(),
            faults: 0,
            latency_sum: Duration::ZERO,
            latency_longest: Duration::ZERO,
        }
    }

    /// Adds `run` to the missing pages. Call only before any page is placed.
    pub(crate) fn declare(&mut self, run: Run) {
        self.declared.insert(run);
        self.left += self.missing.insert_counting(run);
    }

    /// Restarts the keepalive interval at `now`.
    pub(crate) fn restart_keepalive(&mut self, now: Duration) {
        self.requested_at = now;
    }

    /// Resets all requests after a connection loss. Pages with a pending fault are requested first.
    pub(crate) fn request_again(&mut self) {
        self.requested = PageSet {
            words: vec![0; self.missing.words.len()],
        };
        self.queue.clear();
        self.cursor = Some(0);
        self.window = Window::default();
        let awaited: Vec<u64> = self.waiting.keys().copied().collect();
        awaited.into_iter().for_each(|page| self.request(page));
    }

    /// The pages that are still missing.
    pub fn missing(&self) -> &PageSet {
        &self.missing
    }

    /// Number of pages that are still missing.
    pub fn left(&self) -> u64 {
        self.left
    }

    /// Handles a fault on `page`, and queues a request if the page is missing.
    pub fn fault(&mut self, now: Duration, page: u64) -> FaultAction {
        if !self.missing.contains(page) {
            return FaultAction::Zero;
        }
        if let std::collections::btree_map::Entry::Vacant(first) = self.waiting.entry(page) {
            first.insert(now);
            self.faults += 1;
        }
        self.request(page);
        FaultAction::Wait
    }

    /// Queues the neighbours of the faulting `page`: its block, and one further page for each requested page shortly
    /// before it. So the readahead doubles while the guest goes through its memory in order.
    pub(crate) fn prefetch_around(&mut self, page: u64) {
        let block = page - page % BLOCK_PAGES;
        let before = block.saturating_sub(READAHEAD_PAGES)..block;
        let readahead = before.filter(|page| self.requested.contains(*page)).count() as u64;
        self.neighbours.push_front(block..page);
        self.neighbours
            .push_front(page + 1..block + BLOCK_PAGES + readahead);
        self.neighbours.truncate(NEIGHBOUR_RANGES_MAX);
    }

    fn request(&mut self, page: u64) {
        if self.mark_requested(page) {
            self.queue.push_back(page);
        }
    }

    /// Marks `page` as requested. Returns false if it is not missing, or was requested before.
    fn mark_requested(&mut self, page: u64) -> bool {
        let run = Run {
            first: page,
            count: 1,
        };
        self.missing.contains(page) && self.requested.insert_counting(run) == 1
    }

    /// The pages to request now, ascending; an empty request is a keepalive. `streams_finished`: nothing more arrives
    /// on the page streams. The request is in flight until [`Self::on_answer`].
    pub fn next_request(&mut self, now: Duration, streams_finished: bool) -> Option<Vec<u64>> {
        if self.window.requests() >= REQUESTS_MAX {
            return None;
        }
        // Some pages may have arrived by the background transfer meanwhile.
        self.queue.retain(|page| self.missing.contains(*page));
        let count = self.queue.len().min(BATCH_PAGES);
        let mut pages: Vec<u64> = self.queue.drain(..count).collect();
        if pages.is_empty() && self.window.requests() < REQUESTS_MAX / 2 {
            let room = self
                .window
                .room(if streams_finished { REST_PAGES_MIN } else { 0 });
            pages = self.take_neighbours(room.min(PREFETCH_PAGES));
            if pages.is_empty() && streams_finished && room >= PREFETCH_PAGES {
                pages = self.take_rest();
            }
        }
        let keepalive_due =
            !self.awaits_answer() && now.saturating_sub(self.requested_at) >= KEEPALIVE_INTERVAL;
        if pages.is_empty() && !keepalive_due {
            return None;
        }
        self.requested_at = now;
        self.window.on_request(now, pages.len());
        pages.sort_unstable();
        Some(pages)
    }

    fn take_neighbours(&mut self, max: usize) -> Vec<u64> {
        let mut pages = Vec::new();
        while pages.len() < max
            && let Some(range) = self.neighbours.front_mut()
        {
            if let Some(page) = range.next() {
                pages.extend(self.mark_requested(page).then_some(page));
            } else {
                self.neighbours.pop_front();
            }
        }
        pages
    }

    fn take_rest(&mut self) -> Vec<u64> {
        let mut pages = Vec::new();
        while pages.is_empty()
            && let Some(mut cursor) = self.cursor
        {
            pages = self.missing.next_pages(&mut cursor, PREFETCH_PAGES);
            pages.retain(|page| self.mark_requested(*page));
            self.cursor = (cursor != 0).then_some(cursor);
        }
        pages
    }

    /// Whether a request is in flight.
    pub fn awaits_answer(&self) -> bool {
        self.window.requests() > 0
    }

    /// Counts pages that have arrived with content on the control channel.
    pub fn on_content(&mut self, pages: u64) {
        self.window.on_content(pages);
    }

    /// Handles a `PageAnswer`, which ends the oldest request in flight.
    pub fn on_answer(&mut self, now: Duration) {
        self.window.on_answer(now);
    }

    /// Rejects `runs` if they contain a page that was never declared missing.
    pub fn check(&self, runs: Runs<'_>) -> Result<(), ApiError> {
        let unexpected = runs
            .iter()
            .flat_map(|run| run.first..run.end())
            .find(|page| !self.declared.contains(*page));
        match unexpected {
            None => Ok(()),
            Some(page) => Err(bad_frame(format!("received page {page}, which was not missing"))),
        }
    }

    /// The pages among `runs` that a thread waits for.
    pub(crate) fn awaited(&self, runs: Runs<'_>) -> Vec<u64> {
        let waiting = runs
            .iter()
            .flat_map(|run| self.waiting.range(run.first..run.end()));
        waiting.map(|(page, _)| *page).collect()
    }

    /// Marks pages as arrived: they were placed (maybe repeatedly), or are zero with no pending fault.
    pub fn placed(&mut self, now: Duration, runs: Runs<'_>) {
        for page in runs.iter().flat_map(|run| run.first..run.end()) {
            if !self.missing.contains(page) {
                continue;
            }
            self.missing.remove(Run {
                first: page,
                count: 1,
            });
            self.left -= 1;
            if let Some(since) = self.waiting.remove(&page) {
                let latency = now.saturating_sub(since);
                self.latency_sum += latency;
                self.latency_longest = self.latency_longest.max(latency);
            }
        }
    }

    /// The post-copy statistics for the receipt. The caller fills in the duration.
    pub fn receipt(&self) -> PostCopyReceipt {
        let micros = |time: Duration| u64::try_from(time.as_micros()).unwrap_or(u64::MAX);
        PostCopyReceipt {
            pages: self.declared.count(),
            duration_us: 0,
            faults: self.faults,
            fault_mean_us: micros(self.latency_sum) / self.faults.max(1),
            fault_longest_us: micros(self.latency_longest),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    /// A guest size that needs several messages and ends in a partial bitmap word.
    const PAGES: u64 = 200_001;

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]

        #[test]
        fn add_missing_announces_only_newly_missing_pages(
            known in prop::collection::btree_set(0..PAGES, 0..20),
            written in prop::collection::btree_set(0..PAGES, 0..20),
        ) {
            let set = |pages: &BTreeSet<u64>| {
                let mut set = PageSet::empty(PAGES);
                pages.iter().for_each(|&first| set.insert(Run { first, count: 1 }));
                set
            };
            let (mut missing, dirty) = (set(&known), set(&(&known | &written)));
            let (messages, added) = add_missing(&mut missing, &dirty);
            let runs = messages.iter().flat_map(|message| missing_runs(message, PAGES).unwrap());
            let declared: Vec<u64> = runs.flat_map(|run| run.first..run.end()).collect();
            prop_assert_eq!(added, declared.len() as u64);
            prop_assert_eq!(declared, Vec::from_iter(&written - &known));
            prop_assert_eq!(missing, dirty);
        }
    }

    #[test]
    fn missing_pages_beyond_memory_are_refused() {
        for first in [PAGES - 1, u64::MAX - 63] {
            let bitmap = [0_u64, 1].map(u64::to_le_bytes).concat();
            let fault = missing_runs(&Missing { first, bitmap }, PAGES).unwrap_err();
            assert_eq!(fault.code, Code::BadFrame);
        }
    }

    #[test]
    fn requests_in_flight_are_bounded() {
        let now = Duration::ZERO;
        let mut pages = MissingPages::new(now, PageSet::full(200));
        let sent = (0..200).filter_map(|page| {
            pages.fault(now, page);
            pages.next_request(now, false)
        });
        assert_eq!(sent.count(), REQUESTS_MAX);
        pages.on_answer(now);
        assert_eq!(
            pages.next_request(now, false),
            Some((REQUESTS_MAX as u64..200).collect())
        );
    }

    #[test]
    fn faulted_pages_are_requested_first_also_on_retry() {
        let (now, mut pages) = (
            Duration::ZERO,
            MissingPages::new(Duration::ZERO, PageSet::full(4)),
        );
        pages.fault(now, 2);
        assert_eq!(pages.next_request(now, true), Some(vec![2]));
        assert_eq!(pages.next_request(now, true), Some(vec![0, 1, 3]));
        assert_eq!(pages.next_request(now, true), None);
        pages.request_again();
        assert_eq!(pages.next_request(now, true), Some(vec![2]));
        assert_eq!(pages.next_request(now, true), Some(vec![0, 1, 3]));
    }
}
