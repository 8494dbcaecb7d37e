//! The tokio runtime of a process, which runs only until all its tasks wait.

use std::future::poll_fn;
use std::sync::Mutex;
use std::task::{Poll, Waker};
use std::time::Duration;

use tokio::runtime::{Builder, Runtime};

use super::{blocking, lock};

enum Progress {
    /// Tasks run; the waker ends `block_on`.
    Busy(Waker),
    /// All tasks wait, at most for this long.
    Idle(Option<Duration>),
}

static PROGRESS: Mutex<Option<Progress>> = Mutex::new(None);

pub(super) fn build() -> Runtime {
    let mut builder = Builder::new_current_thread();
    // Only with IO does it wait in `epoll_wait`. No socket ever becomes ready.
    builder.enable_time().enable_io().max_io_events_per_tick(1);
    blocking::configure(&mut builder);
    builder.build().expect("the process has file descriptors left")
}

/// Returns the time until the next timer, by the clock of the process.
pub(super) fn run_until_idle(runtime: &Runtime) -> Option<Duration> {
    runtime.block_on(poll_fn(|context| {
        let mut progress = lock(&PROGRESS);
        if let Some(Progress::Idle(next_timer)) = progress.take() {
            return Poll::Ready(next_timer);
        }
        *progress = Some(Progress::Busy(context.waker().clone()));
        Poll::Pending
    }))
}

/// The runtime wants to wait for `timeout_ms`: -1 is forever, and with 0 it still has work.
pub(super) fn on_wait(timeout_ms: i32) {
    if timeout_ms == 0 {
        return;
    }
    let next_timer = u64::try_from(timeout_ms).ok().map(Duration::from_millis);
    let before = lock(&PROGRESS).replace(Progress::Idle(next_timer));
    if let Some(Progress::Busy(waker)) = before {
        waker.wake();
    }
}
