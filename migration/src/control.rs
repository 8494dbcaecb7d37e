//! Lets the VMM's other threads control a running migration: cancel it, switch it to post-copy, change its bandwidth
//! limit, receive its progress.

use std::fmt;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

use drover_proto::v1::Progress;

use crate::rate_limiter::RateLimiter;

/// Shared between the engine's thread and the VMM's control server.
pub struct Control {
    cancelled: AtomicBool,
    post_copy: AtomicBool,
    source_ended: AtomicBool,
    rate_limiter: OnceLock<RateLimiter>,
    on_progress: Box<dyn Fn(Progress) + Send + Sync>,
}

impl Control {
    /// `on_progress` is called from the engine's thread: at every change of phase or round, and several times a second
    /// inside a round. It must not block.
    pub fn new(on_progress: impl Fn(Progress) + Send + Sync + 'static) -> Self {
        Self {
            cancelled: AtomicBool::new(false),
            post_copy: AtomicBool::new(false),
            source_ended: AtomicBool::new(false),
            rate_limiter: OnceLock::new(),
            on_progress: Box::new(on_progress),
        }
    }

    /// Cancels the migration. The engine checks the flag between frames and while it waits, so it ends within
    /// milliseconds, with the code `cancelled`. A source that has paused stays paused: only the outcome in the
    /// replicated log resumes it.
    pub fn cancel(&self) {
        self.cancelled.store(true, Ordering::Release);
    }

    /// Whether [`Control::cancel`] was called.
    pub fn is_cancelled(&self) -> bool {
        self.cancelled.load(Ordering::Acquire)
    }

    /// Asks the source to switch to post-copy now. Ignored if the options do not allow it or the target does not
    /// support it.
    pub fn switch_to_post_copy(&self) {
        self.post_copy.store(true, Ordering::Release);
    }

    pub(crate) fn post_copy_requested(&self) -> bool {
        self.post_copy.load(Ordering::Acquire)
    }

    /// Sets the source's bandwidth limit in bytes per second (`None`: unlimited). Also works before the engine starts.
    pub fn set_bandwidth(&self, rate: Option<u64>) {
        self.rate_limiter(rate).set_rate(rate);
    }

    /// The source's current bandwidth limit, in bytes per second; `None` if there is no limit yet.
    pub(crate) fn bandwidth(&self) -> Option<u64> {
        self.rate_limiter.get().and_then(RateLimiter::rate)
    }

    /// Tells the target of a post-copy that the source's VMM has ended, so that it does not wait for a new
    /// connection. A connection that still works is not affected.
    pub fn source_ended(&self) {
        self.source_ended.store(true, Ordering::Release);
    }

    pub(crate) fn has_source_ended(&self) -> bool {
        self.source_ended.load(Ordering::Acquire)
    }

    /// The rate limiter shared by disk and memory transfer. The first call sets `rate`, in bytes per second.
    pub(crate) fn rate_limiter(&self, rate: Option<u64>) -> &RateLimiter {
        self.rate_limiter.get_or_init(|| RateLimiter::new(rate))
    }

    pub(crate) fn report(&self, progress: Progress) {
        (self.on_progress)(progress);
    }
}

impl fmt::Debug for Control {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Control")
            .field("cancelled", &self.is_cancelled())
            .finish_non_exhaustive()
    }
}
