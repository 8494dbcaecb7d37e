//! Post-copy: the VM runs at its target before all of its pages are there. The page sets of both sides, without IO.
//!
//! ```text
//!  source, paused for good                              target
//!  Missing*, RoundEnd{post_copy} ─────────────────────▶ discards these pages; an access to one blocks
//!        ◀───────────────────────────────────────────── RoundAck
//!  State ─────────────────────────────────────────────▶ restores
//!        ◀───────────────────────────────────────────── PageRequest{pages}   on the control channel, on each page fault;
//!  Pages* on the control channel, PageAnswer ─────────▶                       without pages once a second, as a keepalive
//!        ◀───────────────────────────────────────────── Ready                after the commit and the grant it runs
//!  Pages* on the page streams, in the background ─────▶ places them
//!        ◀───────────────────────────────────────────── Complete             the source ends
//! ```
//!
//! A page of the missing set is first *missing*, then *requested*, and leaves the set when it is placed. It is placed
//! whole and only where memory has no page yet ([`PostCopyVm::place_pages`]), so a page that arrives twice, on the
//! control channel and on a page stream, does no harm even if the guest has written to it in between. The source
//! always sends the same content, because it never runs again.
//!
//! **No content is ever invented.** A page outside the missing set is known to be the same as at the source, so where
//! memory has a hole there, the page is zero and is placed as zero. A page in the set comes from the source or not at
//! all: when the connection is lost, every access to it fails and never reads zeroes ([`PostCopyVm::fail_missing`]).
//!
//! A missing page that arrives as zero may stay a hole ([`PostCopyVm::accept_zeros`]). It leaves the set all the same,
//! and is placed when it is accessed, so the empty memory of a guest takes none at the target.
//!
//! Only the control channel is essential. If a page stream breaks, the target requests the rest over the control
//! channel, which is slower.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use drover_proto::v1::PostCopyReceipt;
use drover_proto::{ApiError, Code};

use crate::codec::{BATCH_PAGES, MISSING_BYTES_MAX, Missing, Runs, bad_frame};
use crate::pages::{PageSet, Run, push_run};
use crate::received::Received;

/// Pages of one background job: few, so that a rate limit or a slow network does not delay the pages around the next
/// fault.
pub const PUSH_PAGES: u64 = 64;
/// The target sends a request at least this often, if only as a keepalive.
pub const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(1);
/// Factor for the idle timeout during post-copy, because a lost connection costs the VM.
pub const TIMEOUT_FACTOR: u32 = 6;

const WORDS_MAX: usize = MISSING_BYTES_MAX / size_of::<u64>();

/// A VM that can run before all its pages are there. `place_pages` and `place_zeros` are called from several threads
/// at the same time.
pub trait PostCopyVm: Sync {
    /// Discards the pages of `missing`. After the return, an access to a page that memory does not hold blocks until
    /// the page is placed.
    fn register_missing(&self, missing: &PageSet) -> Result<(), ApiError>;
    /// Adds new page faults to `pages`. Waits for one, but no longer than `wait`.
    fn faults(&self, wait: Duration, pages: &mut Vec<u64>) -> Result<(), ApiError>;
    /// Places whole pages from `first` on, all of one region, except where memory already has one; wakes the threads
    /// that wait for them.
    fn place_pages(&self, first: u64, data: &[u8]) -> Result<(), ApiError>;
    /// As `place_pages`, with zeroes.
    fn place_zeros(&self, first: u64, count: u64) -> Result<(), ApiError>;
    /// These missing pages, all of one region, are zero. A VM whose discarded pages read as zero after `unregister`
    /// need not place them, which would take memory: `place_zeros` is called for each one that is accessed before.
    fn accept_zeros(&self, first: u64, count: u64) -> Result<(), ApiError> {
        self.place_zeros(first, count)
    }
    /// Everything is verified and restored, and Ready was sent: from now on the VM may get a grant.
    fn ready_to_run(&self, received: Received) -> Result<(), ApiError>;
    /// Nothing is missing any more.
    fn unregister(&self) -> Result<(), ApiError>;
    /// The missing pages will never arrive. On return no thread waits for a page; an access to one of `missing`
    /// fails, and other pages that memory does not hold read as zero, which is their content.
    fn fail_missing(&self, missing: &PageSet, why: &ApiError);
}

/// The fault of a VM that knows nothing of post-copy.
pub fn unavailable() -> ApiError {
    ApiError::new(
        Code::PostCopyUnavailable,
        "this VMM cannot receive a VM by post-copy",
    )
}

/// `set` as messages.
pub fn encode_missing(set: &PageSet) -> impl Iterator<Item = Missing> {
    set.words
        .chunks(WORDS_MAX)
        .zip((0..).step_by(WORDS_MAX * 64))
        .filter(|(words, _)| words.iter().any(|word| *word != 0))
        .map(|(words, first)| Missing {
            first,
            bitmap: words.iter().flat_map(|word| word.to_le_bytes()).collect(),
        })
}

/// Adds what a message of the peer declares to `set`, which is of `total` pages.
pub fn decode_missing(missing: &Missing, total: u64, set: &mut PageSet) -> Result<(), ApiError> {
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
    for (chunk, first) in chunks.iter().zip((missing.first..).step_by(64)) {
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
        let slot = usize::try_from(first / 64)
            .ok()
            .and_then(|at| set.words.get_mut(at));
        if let Some(slot) = slot {
            *slot |= word;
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
    /// All of `unsent` is to be sent.
    pub fn new(unsent: PageSet) -> Self {
        Self { unsent, cursor: 0 }
    }

    /// The target has requested these pages, which are sent immediately: they are not sent again, and the background
    /// continues behind them.
    pub fn mark_requested(&mut self, runs: &[Run]) {
        // While the target restores, pages are asked for before any are to be sent in the background.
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

    /// The next pages to be sent, ascending; none: everything was given out.
    pub fn take(&mut self) -> Vec<Run> {
        let runs = self.unsent.take_runs(&mut self.cursor, PUSH_PAGES);
        if !runs.is_empty() {
            return runs;
        }
        self.cursor = 0;
        self.unsent.take_runs(&mut self.cursor, PUSH_PAGES)
    }
}

/// The pages of a request as runs, if it is one that may be answered.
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

/// What is to be done about a fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FaultAction {
    /// The page is zero: place it as zero.
    Zero,
    /// It was asked for, or is about to be.
    Wait,
}

/// The target's side: the missing pages, and those already requested.
#[derive(Debug)]
pub struct MissingPages {
    declared: PageSet,
    missing: PageSet,
    left: u64,
    requested: PageSet,
    queue: VecDeque<u64>,
    /// Position for requesting the remaining pages once the page streams have ended.
    cursor: usize,
    requested_at: Duration,
    waiting: BTreeMap<u64, Duration>,
    faults: u64,
    latency_sum: Duration,
    latency_longest: Duration,
}

impl MissingPages {
    /// `now`: as everywhere in this module, the time since any fixed instant.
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
            cursor: 0,
            requested_at: now,
            waiting: BTreeMap::new(),
            faults: 0,
            latency_sum: Duration::ZERO,
            latency_longest: Duration::ZERO,
        }
    }

    /// The pages that are still missing.
    pub fn missing(&self) -> &PageSet {
        &self.missing
    }

    /// How many pages that is.
    pub fn left(&self) -> u64 {
        self.left
    }

    /// Somebody waits for a page.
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

    fn request(&mut self, page: u64) {
        if !self.requested.contains(page) {
            self.requested.insert(Run {
                first: page,
                count: 1,
            });
            self.queue.push_back(page);
        }
    }

    /// The pages to request now, ascending; an empty request is a keepalive. `streams_finished`: nothing more arrives
    /// on the page streams.
    pub fn next_request(&mut self, now: Duration, streams_finished: bool) -> Option<Vec<u64>> {
        if streams_finished && self.queue.is_empty() {
            let rest = self.missing.next_pages(&mut self.cursor, BATCH_PAGES);
            rest.into_iter().for_each(|page| self.request(page));
        }
        let keepalive_due = now.saturating_sub(self.requested_at) >= KEEPALIVE_INTERVAL;
        let count = self.queue.len().min(BATCH_PAGES);
        if count == 0 && !keepalive_due {
            return None;
        }
        self.requested_at = now;
        let mut pages: Vec<u64> = self.queue.drain(..count).collect();
        // Some may have come by themselves meanwhile.
        pages.retain(|page| self.missing.contains(*page));
        pages.sort_unstable();
        (keepalive_due || !pages.is_empty()).then_some(pages)
    }

    /// Whether pages that a frame brings may be placed: only ones that were declared missing.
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

    /// These pages are in memory now, for the first time or again, or are zero and not awaited.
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

    /// For the receipt, but for the duration.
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
