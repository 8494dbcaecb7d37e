//! The progress of this member's disk writes. openraft's core handles nothing while it waits for a write, so it cannot
//! say whether the disk is slow or hangs.

use std::pin::pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use drover_storage::{OnDurable, StorageError};
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot, watch};
use tokio::time::error::Elapsed;
use tokio::time::timeout;

/// The disk counts as hung once a write has been pending for this long.
const HUNG_AFTER: Duration = Duration::from_secs(5);
/// Maximum consecutive writes that an operation waits for: its own and the previous write, on leader and follower each.
const WRITES_PER_OPERATION: u32 = 4;
/// How many times faster than the leader's a disk must be to justify an election, which takes three writes.
const SPEED_UP_MIN: u32 = 4;

/// Seeded bug: confirmations and votes wait for the members' disks, with timeouts that suit only fast ones.
pub(crate) fn waits_for_syncs() -> bool {
    drover_failpoints::seeded_bug("slow-syncs-depose-leader")
}

/// Tracks the progress and latency of writes to this member's store.
#[derive(Default)]
pub(crate) struct Disk {
    writes: Mutex<Writes>,
    /// Whether openraft's core waits for a write.
    core_waits: watch::Sender<bool>,
    committed: AtomicU64,
    /// Notified when the leader requests a measurement of this disk's write latency.
    pub(crate) probe_wanted: Notify,
}

#[derive(Default)]
struct Writes {
    /// The start of each pending write, oldest first.
    pending: Vec<Instant>,
    /// The start and the duration of the last finished write.
    last: Option<(Instant, Duration)>,
    /// The total duration of the finished writes that openraft's core waited for.
    core_waited: Duration,
    /// Start time of the write that openraft's core is waiting for, if any.
    core_waits_since: Option<Instant>,
}

impl Writes {
    fn pending_for(&self, now: Instant) -> Option<Duration> {
        self.pending.first().map(|begun| now - *begun)
    }

    /// Whether this disk is much faster than the leader's. Storage may be shared, so only writes during the stall count.
    fn outpaces(&self, stall: Duration, now: Instant) -> bool {
        let pending = self.pending_for(now).unwrap_or_default();
        self.last.is_some_and(|(begun, took)| {
            now - begun <= stall / 2 && took.max(pending) <= stall / SPEED_UP_MIN
        })
    }
}

/// Guard that marks a write as pending until it is dropped.
struct Pending<'a>(&'a Disk, Instant);

impl Drop for Pending<'_> {
    fn drop(&mut self) {
        let Self(disk, begun) = *self;
        let mut writes = disk.writes.lock();
        if let Some(at) = writes.pending.iter().position(|other| *other == begun) {
            writes.pending.remove(at);
        }
        writes.last = Some((begun, begun.elapsed()));
    }
}

impl Disk {
    /// Starts a write and waits until it is durable, without blocking the worker.
    pub(crate) async fn durable(&self, write: impl FnOnce(OnDurable)) -> Result<(), StorageError> {
        self.core_waits.send_replace(true);
        let begun = Instant::now();
        self.writes.lock().core_waits_since = Some(begun);
        let written = self.durable_in_background(write).await;
        {
            let mut writes = self.writes.lock();
            writes.core_waits_since = None;
            writes.core_waited += begun.elapsed();
        }
        self.core_waits.send_replace(false);
        written
    }

    /// Like `durable`, for a write that openraft's core does not wait for.
    pub(crate) async fn durable_in_background(
        &self,
        write: impl FnOnce(OnDurable),
    ) -> Result<(), StorageError> {
        let pending = Pending(self, Instant::now());
        self.writes.lock().pending.push(pending.1);
        let (done, durable) = oneshot::channel();
        // The receiver is gone only if openraft dropped the call, and then nobody needs the result.
        write(Box::new(move |result| drop(done.send(result))));
        durable.await.unwrap_or_else(|_| {
            Err(StorageError::Io {
                doing: "writing the store",
                problem: "the store was closed".to_owned(),
            })
        })
    }

    /// The total time for which openraft's core has waited for writes so far.
    pub(crate) fn core_waited(&self) -> Duration {
        let writes = self.writes.lock();
        writes.core_waited
            + writes
                .core_waits_since
                .map_or(Duration::ZERO, |begun| begun.elapsed())
    }

    /// The age of the oldest pending write.
    pub(crate) fn pending_for(&self) -> Option<Duration> {
        self.writes.lock().pending_for(Instant::now())
    }

    pub(crate) fn hangs(&self) -> bool {
        self.pending_for() >= Some(HUNG_AFTER)
    }

    /// Waits until openraft's core is not blocked on a write.
    pub(crate) async fn idle(&self) {
        // Cannot fail, because `self` owns the channel's sender.
        let _ = self.core_waits.subscribe().wait_for(|waits| !waits).await;
    }

    /// Whether this disk is much faster than that of a leader whose write has been pending for `stall`.
    pub(crate) fn outpaces(&self, stall: Duration) -> bool {
        self.writes.lock().outpaces(stall, Instant::now())
    }

    /// Runs `work`, which waits for log writes, with a timeout. A slow disk extends `limit`; a hung disk does not.
    pub(crate) async fn timeout<T>(
        &self,
        limit: Duration,
        work: impl Future<Output = T>,
    ) -> Result<T, Elapsed> {
        let mut work = pin!(work);
        if let Ok(done) = timeout(limit, &mut work).await {
            return Ok(done);
        }
        let took = self.writes.lock().last.map_or(Duration::ZERO, |(_, took)| took);
        timeout(took.min(HUNG_AFTER) * WRITES_PER_OPERATION, work).await
    }

    /// The commit index. openraft saves it before it applies the entries.
    pub(crate) fn committed(&self) -> u64 {
        self.committed.load(Ordering::SeqCst)
    }

    pub(crate) fn on_committed(&self, index: u64) {
        self.committed.fetch_max(index, Ordering::SeqCst);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disk_counts_as_faster_than_leaders_only_after_a_recent_fast_write() {
        let (start, ms) = (Instant::now(), Duration::from_millis);
        let outpaces = |begun, took, pending: &[u64]| {
            let writes = Writes {
                pending: pending.iter().map(|begun| start + ms(*begun)).collect(),
                last: Some((start + ms(begun), ms(took))),
                ..Writes::default()
            };
            writes.outpaces(ms(4_000), start + ms(10_000))
        };
        assert!(outpaces(8_500, 1_000, &[]));
        assert!(!outpaces(8_500, 1_100, &[]), "too slow");
        assert!(!outpaces(5_000, 1, &[]), "before the stall");
        assert!(!outpaces(8_500, 1, &[8_600]), "the next write is overdue");
    }
}
