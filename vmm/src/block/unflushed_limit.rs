//! Limits how much a guest may write to a disk without a flush, while its VM is about to be paused until all is
//! flushed.
//!
//! A guest that writes more waits for the flush in progress, or the next one, but never long: it must not hang
//! because the storage does.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Condvar, Mutex, MutexGuard};
use std::time::Duration;

/// Target duration of a flush of the allowed amount.
const TARGET_FLUSH_TIME: Duration = Duration::from_millis(4);
/// A write waits no longer.
const WRITE_DELAY_MAX: Duration = Duration::from_millis(50);
const BYTES_MIN: u64 = 64 << 10;
const BYTES_INITIAL: u64 = 1 << 20;
const BYTES_MAX: u64 = 64 << 20;

#[derive(Debug)]
struct Backlog {
    unflushed: u64,
    /// Adapted to the duration of flushes: storage with slow seeks gets a lower limit.
    allowed: u64,
    flushes: u64,
}

/// The limit for one disk.
#[derive(Debug)]
pub struct UnflushedLimit {
    enabled: AtomicBool,
    backlog: Mutex<Backlog>,
    changed: Condvar,
}

impl Default for UnflushedLimit {
    fn default() -> Self {
        Self {
            enabled: AtomicBool::new(false),
            backlog: Mutex::new(Backlog {
                unflushed: 0,
                allowed: BYTES_INITIAL,
                flushes: 0,
            }),
            changed: Condvar::new(),
        }
    }
}

impl UnflushedLimit {
    fn backlog(&self) -> MutexGuard<'_, Backlog> {
        self.backlog.lock().expect("no holder of this lock panics")
    }

    /// Whether the limit applies.
    pub fn is_enabled(&self) -> bool {
        self.enabled.load(Ordering::SeqCst)
    }

    /// Enables or disables the limit.
    pub fn set_enabled(&self, enabled: bool) {
        // Under the lock, so that no writer begins to wait without being woken.
        let mut backlog = self.backlog();
        backlog.unflushed = 0;
        self.enabled.store(enabled, Ordering::SeqCst);
        drop(backlog);
        self.changed.notify_all();
    }

    /// Called before `len` bytes are written: waits if too much would be unflushed.
    pub fn before_write(&self, len: u64) {
        if !self.is_enabled() {
            return;
        }
        let backlog = self.backlog();
        let flushes_before = backlog.flushes;
        let is_full = |backlog: &mut Backlog| {
            // The flush in progress may not cover all of it.
            self.is_enabled()
                && backlog.unflushed.saturating_add(len) > backlog.allowed
                && backlog.flushes < flushes_before + 2
        };
        let waited = self.changed.wait_timeout_while(backlog, WRITE_DELAY_MAX, is_full);
        let (mut backlog, _) = waited.expect("no holder of this lock panics");
        backlog.unflushed = backlog.unflushed.saturating_add(len);
    }

    /// The amount that a flush beginning now will cover, for [`UnflushedLimit::on_flushed`].
    pub fn unflushed(&self) -> u64 {
        if self.is_enabled() {
            self.backlog().unflushed
        } else {
            0
        }
    }

    /// A flush of `bytes` has completed, and took this long.
    pub fn on_flushed(&self, bytes: u64, took: Duration) {
        if !self.is_enabled() {
            return;
        }
        let mut backlog = self.backlog();
        backlog.unflushed = backlog.unflushed.saturating_sub(bytes);
        backlog.allowed = next(backlog.allowed, took);
        backlog.flushes += 1;
        drop(backlog);
        self.changed.notify_all();
    }
}

fn next(allowed: u64, took: Duration) -> u64 {
    let next = if took > TARGET_FLUSH_TIME {
        allowed / 2
    } else if took < TARGET_FLUSH_TIME / 2 {
        allowed * 2
    } else {
        allowed
    };
    next.clamp(BYTES_MIN, BYTES_MAX)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::thread;

    use super::*;

    #[test]
    fn writes_wait_only_while_the_limit_is_enabled_and_never_long() {
        let limit = Arc::new(UnflushedLimit::default());
        limit.before_write(2 * BYTES_MAX);
        assert_eq!(limit.unflushed(), 0);
        limit.set_enabled(true);
        limit.before_write(BYTES_INITIAL);
        assert_eq!(limit.unflushed(), BYTES_INITIAL);
        // Nobody flushes.
        limit.before_write(1);
        assert_eq!(limit.unflushed(), BYTES_INITIAL + 1);
        let writer = thread::spawn({
            let limit = limit.clone();
            move || limit.before_write(BYTES_INITIAL)
        });
        while !writer.is_finished() {
            limit.on_flushed(limit.unflushed(), TARGET_FLUSH_TIME);
            thread::yield_now();
        }
        limit.set_enabled(false);
        assert_eq!(limit.unflushed(), 0);
    }

    #[test]
    fn slow_storage_gets_a_lower_limit_and_fast_storage_a_higher_one() {
        let after = |took| (0..64).fold(BYTES_INITIAL, |allowed, _| next(allowed, took));
        assert_eq!(after(TARGET_FLUSH_TIME * 2), BYTES_MIN);
        assert_eq!(after(TARGET_FLUSH_TIME * 3 / 4), BYTES_INITIAL);
        assert_eq!(after(Duration::ZERO), BYTES_MAX);
    }
}
