//! What the guest's writes, the flushes and the sending thread share: the ranges that the target lacks.

use std::collections::BTreeMap;
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use drover_proto::{ApiError, Code};

use super::BLOCK;
use crate::transport::POLL_INTERVAL;

/// A write waits while more than this has not been sent, bytes. Since a range has at least a block, it also bounds their number.
pub(super) const BACKLOG_MAX: u64 = 8 << 20;
/// The mirror fails if one step of the sender keeps the guest or a flush waiting for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);

/// A range of a disk, bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Range {
    pub slot: u32,
    pub at: u64,
    pub end: u64,
}

/// The work that the sender has taken.
pub(super) struct Work {
    /// Sorted, and without overlaps.
    pub ranges: Vec<Range>,
    /// The number of a flush that must follow them.
    pub flush: Option<u64>,
    pub last: bool,
}

#[derive(Debug, Default)]
struct State {
    /// By slot: the pass reads what lies at or after this offset later, so writes there need not be noted.
    cursors: BTreeMap<u32, u64>,
    changed: Vec<Range>,
    /// The size of `changed`, and of what the sender has taken and not read yet.
    backlog: u64,
    flushes_wanted: u64,
    flushes_done: u64,
    /// The pass is complete.
    copied: bool,
    last: bool,
    uncapped: bool,
    uncapped_until: Option<Instant>,
    /// When the sender's current step began; `None` while it has no work or keeps to the bandwidth limit.
    step_began: Option<Instant>,
    end: Option<Result<(), ApiError>>,
}

impl State {
    fn is_uncapped(&self) -> bool {
        self.uncapped || self.uncapped_until.is_some_and(|until| Instant::now() < until)
    }
}

/// The mirror of a VM's moving disks.
#[derive(Debug)]
pub struct Mirror {
    state: Mutex<State>,
    /// For the sender.
    work: Condvar,
    /// For those who wait for the sender.
    progress: Condvar,
    stall_timeout: Duration,
}

impl Default for Mirror {
    fn default() -> Self {
        Self::with_stall_timeout(STALL_TIMEOUT)
    }
}

impl Mirror {
    pub(super) fn with_stall_timeout(stall_timeout: Duration) -> Self {
        Self {
            state: Mutex::default(),
            work: Condvar::new(),
            progress: Condvar::new(),
            stall_timeout,
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// `len` bytes at offset `at` of the disk in `slot` may have changed; called after the change, also a failed one. Waits
    /// while the target is too far behind.
    pub fn changed(&self, slot: u32, at: u64, len: u64) {
        let mut state = self.state();
        let cursor = state.cursors.get(&slot).copied().unwrap_or(0);
        let (at, end) = (at / BLOCK * BLOCK, (at + len).next_multiple_of(BLOCK).min(cursor));
        if at >= end || state.end.is_some() || drover_failpoints::seeded_bug("mirror-misses-writes") {
            return;
        }
        if state.changed.is_empty() {
            self.work.notify_one();
        }
        state.changed.push(Range { slot, at, end });
        state.backlog += end - at;
        drop(self.wait_while(state, |state| state.backlog > BACKLOG_MAX));
    }

    /// Calls `meanwhile` while the target receives and flushes all changes so far, and waits for both. A failure of the target
    /// ends the mirror. During the pass it only calls `meanwhile`.
    pub fn flush_with<T>(&self, meanwhile: impl FnOnce() -> T) -> T {
        let number = {
            let mut state = self.state();
            state.flushes_wanted += u64::from(state.copied);
            state.flushes_wanted
        };
        self.work.notify_one();
        let result = meanwhile();
        drop(self.wait_while(self.state(), |state| state.flushes_done < number));
        result
    }

    /// The VM is being paused: from now on the bandwidth limit does not delay the guest's writes.
    pub fn uncap(&self) {
        self.state().uncapped = true;
        self.work.notify_one();
    }

    /// The switchover may be near: as [`Mirror::uncap`], but only for `time`.
    pub fn uncap_for(&self, time: Duration) {
        self.state().uncapped_until = Some(Instant::now() + time);
        self.work.notify_one();
    }

    pub(super) fn is_uncapped(&self) -> bool {
        self.state().is_uncapped()
    }

    /// The disks change no more. On success the target has flushed the same content.
    pub fn finish(&self) -> Result<(), ApiError> {
        let mut state = self.state();
        (state.last, state.uncapped) = (true, true);
        state.flushes_wanted += 1;
        self.work.notify_one();
        let state = self.wait_while(state, |_| true);
        state.end.clone().expect("that wait lasts until the end")
    }

    /// Ends the mirror, unless it has ended. Nobody waits for it any more.
    pub fn fail(&self, fault: ApiError) {
        self.end(Err(fault));
    }

    pub(super) fn end(&self, end: Result<(), ApiError>) {
        self.state().end.get_or_insert(end);
        self.work.notify_one();
        self.progress.notify_all();
    }

    pub(super) fn failure(&self) -> Option<ApiError> {
        self.state().end.clone()?.err()
    }

    /// Waits for the sender while `waits`, or until the mirror ends.
    fn wait_while<'a>(
        &self,
        mut state: MutexGuard<'a, State>,
        waits: impl Fn(&State) -> bool,
    ) -> MutexGuard<'a, State> {
        while state.end.is_none() && waits(&state) {
            if (state.step_began).is_some_and(|began| began.elapsed() > self.stall_timeout) {
                let message = format!(
                    "the copy of the disks has made no progress for {} ms; check the network and the storage of both pools",
                    self.stall_timeout.as_millis()
                );
                state.end = Some(Err(ApiError::new(Code::Stalled, message)));
                self.progress.notify_all();
                break;
            }
            let waited = self.progress.wait_timeout(state, POLL_INTERVAL);
            state = waited.unwrap_or_else(PoisonError::into_inner).0;
        }
        state
    }

    /// The pass is about to read the disk up to `end`.
    pub(super) fn advance(&self, slot: u32, end: u64) {
        let mut state = self.state();
        state.cursors.insert(slot, end);
        state.step_began = Some(Instant::now());
    }

    /// Waits for work, at most for [`POLL_INTERVAL`].
    pub(super) fn await_work(&self) {
        let mut state = self.state();
        state.step_began = None;
        if state.changed.is_empty() && state.flushes_wanted == state.flushes_done {
            drop(self.work.wait_timeout(state, POLL_INTERVAL));
        }
    }

    /// Takes all changes so far.
    pub(super) fn take(&self) -> Work {
        let mut state = self.state();
        let mut ranges = std::mem::take(&mut state.changed);
        ranges.sort_unstable();
        ranges.dedup_by(|next, kept| {
            let joins = next.slot == kept.slot && next.at <= kept.end;
            if joins {
                kept.end = kept.end.max(next.end);
            }
            joins
        });
        state.backlog = ranges.iter().map(|range| range.end - range.at).sum();
        state.step_began = Some(Instant::now());
        Work {
            ranges,
            flush: Some(state.flushes_wanted).filter(|wanted| *wanted > state.flushes_done),
            last: state.last,
        }
    }

    /// The sender has read this much of what it has taken.
    pub(super) fn read(&self, bytes: u64) {
        let mut state = self.state();
        let was_full = state.backlog > BACKLOG_MAX;
        state.backlog -= bytes;
        if was_full && state.backlog <= BACKLOG_MAX {
            self.progress.notify_all();
        }
    }

    /// The target has flushed; number 0 ends the pass.
    pub(super) fn flushed(&self, number: u64) {
        let mut state = self.state();
        (state.copied, state.flushes_done) = (true, number);
        self.progress.notify_all();
    }

    /// Keeps to the bandwidth limit: waits towards `until`, at most for [`POLL_INTERVAL`]. Returns whether the wait goes on.
    pub(super) fn delay(&self, until: Instant) -> bool {
        let mut state = self.state();
        let left = until.saturating_duration_since(Instant::now());
        if left.is_zero() || state.is_uncapped() {
            state.step_began = Some(Instant::now());
            return false;
        }
        state.step_began = None;
        drop(self.work.wait_timeout(state, left.min(POLL_INTERVAL)));
        true
    }
}
