//! Threads that process screen images.

use std::sync::LazyLock;

use drover_proto::{ApiError, Code};
use tokio::sync::Semaphore;

/// Limits image processing to a quarter of the cores, leaving the rest for consensus.
static PIXEL_THREADS: LazyLock<Semaphore> = LazyLock::new(|| {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    Semaphore::new((cores / 4).max(1))
});

/// Runs image processing on a blocking thread, because it is slow enough to delay heartbeats.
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
