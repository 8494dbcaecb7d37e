//! The threads that work on pixels.

use std::sync::LazyLock;

use drover_proto::{ApiError, Code};
use tokio::sync::Semaphore;

/// Threads that work on pixels at the same time. Consensus keeps the other three quarters of the cores.
static PIXEL_THREADS: LazyLock<Semaphore> = LazyLock::new(|| {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    Semaphore::new((cores / 4).max(1))
});

/// Runs work on pixels, which takes long enough to delay heartbeats.
pub(super) async fn off_runtime<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, ApiError> {
    // The semaphore is never closed. The thread holds the permit, because it continues if the caller has gone.
    let permit = PIXEL_THREADS.acquire().await.ok();
    let limited = move || {
        let _permit = permit;
        work()
    };
    let done = tokio::task::spawn_blocking(limited).await;
    done.map_err(|error| ApiError::new(Code::Internal, format!("cannot process the picture: {error}")))
}
