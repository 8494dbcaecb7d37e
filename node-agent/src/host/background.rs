//! File operations that must not block the runtime's threads, which renew the leases: any disk may hang.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use drover_proto::{ApiError, Code};
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::watch;
use tokio::task::{JoinSet, block_in_place, spawn_blocking};
use tokio::time::{sleep, timeout};

use super::priority;
use super::store::replace_private;

/// Pause after a failed write to the data folder.
pub(crate) const WRITE_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Runs blocking `work` on this thread after moving its other tasks to another thread. Blocks the whole calling task.
pub(crate) fn in_place<T>(work: impl FnOnce() -> T) -> T {
    match Handle::try_current().map(|runtime| runtime.runtime_flavor()) {
        Ok(RuntimeFlavor::MultiThread) => block_in_place(work),
        _ => work(),
    }
}

pub(crate) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, ApiError> + Send + 'static,
) -> Result<T, ApiError> {
    let ended = spawn_blocking(|| priority::as_normal(work)).await;
    ended.map_err(|error| ApiError::new(Code::Internal, error.to_string()))?
}

/// Runs blocking `work` with the timeout `limit`. After a timeout, `work` continues in the background.
pub(crate) async fn within<T: Send + 'static>(
    limit: Duration,
    work: impl FnOnce() -> T + Send + 'static,
) -> Option<T> {
    timeout(limit, spawn_blocking(work)).await.ok()?.ok()
}

/// A file that a task keeps up to date. A failed write is repeated with the newest content.
pub(crate) struct BackgroundFile {
    content: watch::Sender<Arc<[u8]>>,
    _writer: JoinSet<()>,
}

impl BackgroundFile {
    /// Writes nothing until `replace` is called. Must be called inside a tokio runtime.
    pub(crate) fn new(path: PathBuf) -> Self {
        let (content, mut newest) = watch::channel(Arc::<[u8]>::default());
        let mut writer = JoinSet::new();
        writer.spawn(async move {
            let mut has_failed = false;
            while has_failed || newest.changed().await.is_ok() {
                let content = newest.borrow_and_update().clone();
                let written = in_place(|| replace_private(&path, &content));
                let had_failed = std::mem::replace(&mut has_failed, written.is_err());
                if let Err(error) = written {
                    if !had_failed {
                        tracing::warn!("cannot write {}: {error}; retrying", path.display());
                    }
                    sleep(WRITE_RETRY_INTERVAL).await;
                }
            }
        });
        Self {
            content,
            _writer: writer,
        }
    }

    /// Queues new content without waiting for the write. Fails only if the runtime is shutting down.
    pub(crate) fn replace(&self, content: Vec<u8>) -> io::Result<()> {
        self.content.send(content.into()).map_err(io::Error::other)
    }
}
