//! State shared by all steps of one request.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use drover_proto::{ApiError, Code};

use crate::lock::LockTiming;
use crate::store::{RETRY_TIME_MAX, Store};
use crate::tasks::Progress;

/// The timeouts and intervals of a job. Tests shorten them.
#[derive(Clone, Copy, Debug)]
pub struct Timing {
    /// Timing of the repository lock.
    pub lock: LockTiming,
    /// The time between two checkpoints of a backup.
    pub checkpoint: Duration,
    /// How long a failed request to the store is repeated.
    pub retry: Duration,
}

impl Default for Timing {
    fn default() -> Self {
        Self {
            lock: LockTiming {
                wait: Duration::from_secs(60),
                refresh: Duration::from_secs(300),
            },
            checkpoint: Duration::from_secs(300),
            retry: RETRY_TIME_MAX,
        }
    }
}

pub(crate) struct Job<'a> {
    pub store: Arc<dyn Store>,
    pub scratch: PathBuf,
    pub timing: Timing,
    pub progress: &'a Progress,
}

/// The error for a failed read or write of the worker's socket.
pub(crate) fn broken_stream(error: std::io::Error) -> ApiError {
    let message = match error.kind() {
        std::io::ErrorKind::UnexpectedEof => "the data has ended before it was complete; try again".into(),
        _ => format!("the transfer of the data has failed: {error}; try again"),
    };
    ApiError::new(Code::BackupInterrupted, message)
}
