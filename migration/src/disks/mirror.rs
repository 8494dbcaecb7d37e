//! Tracks the disk ranges that the target lacks. Shared by guest writes, flushes and the sending thread.
//!
//! A write is recorded in one of two places:
//!
//! - During the initial pass or a sender stall it is **deferred**: marked in a bitmap. The guest does not wait.
//! - Otherwise it joins the **backlog**, a short list. The guest waits while that is full.
//!
//! **Why the copy converges.** After the pass, the bitmap gets most of the sender's work, and only stalls add to it. A slow
//! target looks like a series of stalls, so each one doubles the time for which the guest waits before its writes are deferred.

use std::collections::BTreeMap;
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use drover_proto::{ApiError, Code};

use super::bitmap::Bitmap;
use super::{BLOCK, Range};
use crate::codec::OfferedDisk;
use crate::transport::POLL_INTERVAL;

/// Backlog size in bytes above which guest writes wait. Also bounds the number of ranges, each at least one block.
pub(super) const BACKLOG_MAX: u64 = 8 << 20;

/// Limits for the duration of one step of the sender.
#[derive(Clone, Copy, Debug)]
pub(super) struct Timeouts {
    /// Time after which guest writes are deferred instead of waiting. Doubles with each stall.
    pub defer: Duration,
    /// Time after which the switchover is postponed.
    pub postpone: Duration,
    /// Time after which the mirror fails if the guest is paused or still waiting.
    pub guest: Duration,
    /// Time after which the mirror fails in any case.
    pub stall: Duration,
}

pub(super) const TIMEOUTS: Timeouts = Timeouts {
    defer: Duration::from_millis(500),
    // Equal to the migration's timeout for one flush.
    postpone: Duration::from_secs(1),
    guest: Duration::from_secs(10),
    // Ceph needs 20 to 30 s to replace an OSD that does not answer.
    stall: Duration::from_secs(60),
};

pub(super) struct Work {
    /// The ranges to send, sorted and without overlaps.
    pub ranges: Vec<Range>,
    /// Sequence number of the flush that must follow the ranges, if any.
    pub flush: Option<u64>,
    pub last: bool,
    /// Whether deferred writes remain. If so, no flush is due yet.
    pub has_deferred: bool,
}

#[derive(Debug)]
struct DiskState {
    /// Offset of the initial pass. Writes at or after it need no tracking, because the pass reads them later.
    cursor: u64,
    deferred: Bitmap,
}

#[derive(Debug, Default)]
struct State {
    /// The state of each disk, keyed by slot.
    disks: BTreeMap<u32, DiskState>,
    /// Whether a bitmap has marks, or the sender is still working on the last range taken from a bitmap.
    has_deferred: bool,
    in_pass: bool,
    /// Whether the sender's current step has stalled, so that guest writes are deferred.
    stalled: bool,
    /// Number of stalls so far.
    stalls: u32,
    changed: Vec<Range>,
    /// Bytes in `changed`, plus bytes that the sender has taken but not yet read.
    backlog: u64,
    flushes_wanted: u64,
    flushes_done: u64,
    /// Whether the target has acknowledged the first flush.
    copied: bool,
    last: bool,
    paused: bool,
    uncapped_until: Option<Instant>,
    /// When the sender's current step began; `None` while it has no work or waits for the rate limiter.
    step_began: Option<Instant>,
    end: Option<Result<(), ApiError>>,
}

impl State {
    fn is_uncapped(&self) -> bool {
        self.paused || self.uncapped_until.is_some_and(|until| Instant::now() < until)
    }

    fn begin_step(&mut self) {
        (self.step_began, self.stalled) = (Some(Instant::now()), false);
    }

    fn end_step(&mut self) {
        (self.step_began, self.stalled) = (None, false);
    }

    fn step_time(&self) -> Duration {
        self.step_began.map_or(Duration::ZERO, |began| began.elapsed())
    }
}

/// The mirror of a VM's moving disks.
#[derive(Debug)]
pub struct Mirror {
    state: Mutex<State>,
    /// Wakes the sender.
    work: Condvar,
    /// Wakes the threads that wait for the sender.
    progress: Condvar,
    timeouts: Timeouts,
}

impl Default for Mirror {
    fn default() -> Self {
        Self::with_timeouts(TIMEOUTS)
    }
}

impl Mirror {
    pub(super) fn with_timeouts(timeouts: Timeouts) -> Self {
        Self {
            state: Mutex::default(),
            work: Condvar::new(),
            progress: Condvar::new(),
            timeouts,
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records a write of `len` bytes at offset `at` of the disk in `slot`. Call after the write, even if it failed.
    /// Blocks while the backlog is full, which never happens during the initial pass.
    pub fn changed(&self, slot: u32, at: u64, len: u64) {
        let mut state = self.state();
        let (defers, has_ended) = (state.in_pass || state.stalled, state.end.is_some());
        let Some(disk) = state.disks.get_mut(&slot) else {
            return;
        };
        let (at, end) = (
            at / BLOCK * BLOCK,
            (at + len).next_multiple_of(BLOCK).min(disk.cursor),
        );
        if at >= end || has_ended || drover_failpoints::seeded_bug("mirror-misses-writes") {
            return;
        }
        if defers || disk.deferred.covers(at..end) {
            disk.deferred.mark(at..end);
            state.has_deferred = true;
            return;
        }
        if state.changed.is_empty() {
            self.work.notify_one();
        }
        state.changed.push(Range { slot, at, end });
        state.backlog += end - at;
        let must_wait = |state: &mut State| state.backlog > BACKLOG_MAX && !self.detect_stall(state);
        drop(self.wait_while(state, self.timeouts.guest, must_wait));
    }

    /// Marks the sender as stalled if its current step exceeds the defer timeout. Returns whether it is stalled.
    fn detect_stall(&self, state: &mut State) -> bool {
        let patience = self.timeouts.defer * 2_u32.saturating_pow(state.stalls);
        if !state.stalled && patience < self.timeouts.guest && state.step_time() > patience {
            state.stalled = true;
            state.stalls += 1;
        }
        state.stalled
    }

    /// Whether the copy is stalled or still catches up after a stall, so that the VM should not be paused.
    pub fn is_behind(&self) -> bool {
        self.lags(&self.state())
    }

    /// Waits while the copy [is behind](Self::is_behind), at most for `time`. Returns whether it has caught up.
    pub fn await_caught_up(&self, time: Duration) -> bool {
        let until = Instant::now() + time;
        let must_wait = |state: &mut State| self.lags(state) && Instant::now() < until;
        !self.lags(&self.wait_while(self.state(), self.timeouts.stall, must_wait))
    }

    fn lags(&self, state: &State) -> bool {
        state.has_deferred || state.step_time() > self.timeouts.postpone
    }

    /// Calls `meanwhile` while the target receives and flushes all changes so far, and waits for both. A failure of the target
    /// ends the mirror. During [`DiskSender::copy`](super::DiskSender::copy) it only calls `meanwhile`.
    pub fn flush_with<T>(&self, meanwhile: impl FnOnce() -> T) -> T {
        let number = {
            let mut state = self.state();
            state.flushes_wanted += u64::from(state.copied);
            state.flushes_wanted
        };
        self.work.notify_one();
        let result = meanwhile();
        drop(self.wait_while(self.state(), self.timeouts.stall, |state| {
            state.flushes_done < number
        }));
        result
    }

    /// Lifts the bandwidth limit for the guest's writes and shortens the stall timeout. Call when the VM is being
    /// paused.
    pub fn uncap(&self) {
        self.state().paused = true;
        self.work.notify_one();
    }

    /// Lifts the bandwidth limit for `time`, in preparation for a possible switchover.
    pub fn uncap_for(&self, time: Duration) {
        self.state().uncapped_until = Some(Instant::now() + time);
        self.work.notify_one();
    }

    pub(super) fn is_uncapped(&self) -> bool {
        self.state().is_uncapped()
    }

    /// Waits for the final flush; call after the last disk write. On success the target has flushed identical content.
    pub fn finish(&self) -> Result<(), ApiError> {
        let mut state = self.state();
        (state.last, state.paused) = (true, true);
        state.flushes_wanted += 1;
        self.work.notify_one();
        let state = self.wait_while(state, self.timeouts.guest, |_| true);
        state.end.clone().expect("that wait lasts until the end")
    }

    /// Fails the mirror unless it has already ended, and wakes all waiting threads.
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

    /// Blocks while `waits` is true and the mirror is active. A sender step longer than `timeout` fails the mirror.
    fn wait_while<'a>(
        &self,
        mut state: MutexGuard<'a, State>,
        timeout: Duration,
        waits: impl Fn(&mut State) -> bool,
    ) -> MutexGuard<'a, State> {
        while state.end.is_none() && waits(&mut state) {
            let timeout = if state.paused {
                self.timeouts.guest
            } else {
                timeout
            };
            if state.step_time() > timeout {
                let message = format!(
                    "the copy of the disks has made no progress for {} ms; check the network and the storage of both pools",
                    timeout.as_millis()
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

    pub(super) fn begin_pass(&self, disks: &[OfferedDisk]) {
        let total_bytes = disks.iter().map(|disk| disk.bytes).sum();
        let mut state = self.state();
        state.in_pass = true;
        for disk in disks {
            let deferred = Bitmap::new(disk.bytes, total_bytes);
            state.disks.insert(disk.slot, DiskState { cursor: 0, deferred });
        }
    }

    /// Records that the initial pass is about to read the disk up to offset `end`.
    pub(super) fn advance(&self, slot: u32, end: u64) {
        let mut state = self.state();
        state.disks.entry(slot).and_modify(|disk| disk.cursor = end);
        state.begin_step();
    }

    pub(super) fn end_pass(&self) {
        self.state().in_pass = false;
    }

    /// Takes a range of deferred writes. The sender must have started all reads of the previous one.
    pub(super) fn take_deferred(&self) -> Option<Range> {
        let mut state = self.state();
        let range = state.disks.iter_mut().find_map(|(&slot, disk)| {
            let std::ops::Range { start: at, end } = disk.deferred.take_first()?;
            Some(Range { slot, at, end })
        });
        if std::mem::replace(&mut state.has_deferred, range.is_some()) && range.is_none() {
            self.progress.notify_all();
        }
        range
    }

    pub(super) fn deferred_bytes(&self) -> u64 {
        self.state()
            .disks
            .values()
            .map(|disk| disk.deferred.marked_bytes())
            .sum()
    }

    /// Waits for work, at most for [`POLL_INTERVAL`].
    pub(super) fn await_work(&self) {
        let mut state = self.state();
        state.end_step();
        if state.changed.is_empty() && !state.has_deferred && state.flushes_wanted == state.flushes_done {
            drop(self.work.wait_timeout(state, POLL_INTERVAL));
        }
    }

    /// Takes the backlog.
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
        state.begin_step();
        Work {
            ranges,
            flush: Some(state.flushes_wanted)
                .filter(|wanted| *wanted > state.flushes_done && !state.has_deferred),
            last: state.last,
            has_deferred: state.has_deferred,
        }
    }

    /// Removes `bytes` from the backlog once the sender has started to read them.
    pub(super) fn read(&self, bytes: u64) {
        let mut state = self.state();
        let was_full = state.backlog > BACKLOG_MAX;
        state.backlog -= bytes;
        state.begin_step();
        if was_full && state.backlog <= BACKLOG_MAX {
            self.progress.notify_all();
        }
    }

    /// Records that the target has completed flush `number`. The first flush is 0.
    pub(super) fn flushed(&self, number: u64) {
        let mut state = self.state();
        (state.copied, state.flushes_done) = (true, number);
        self.progress.notify_all();
    }

    /// Rate limiting: sleeps until `until`, at most for [`POLL_INTERVAL`]. Returns whether the caller must call again.
    pub(super) fn delay(&self, until: Instant) -> bool {
        let mut state = self.state();
        let left = until.saturating_duration_since(Instant::now());
        if left.is_zero() || state.is_uncapped() {
            state.begin_step();
            return false;
        }
        state.end_step();
        drop(self.work.wait_timeout(state, left.min(POLL_INTERVAL)));
        true
    }
}
