//! Runs the long-running storage jobs in the desired state, and reports their results to the controllers.
//!
//! The `runner` runs the host's jobs, whose work is in `kinds`. [`snapshots`] has the work that belongs to a run of a VM.

mod backups;
mod disk_snapshots;
mod kinds;
pub(crate) mod runner;
pub mod snapshots;
mod transfer;

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use drover_proto::v1::SnapshotProgress;
use tokio::time::{Instant, sleep_until};

/// Time between two progress reports.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(250);
/// Time limit of a progress report; after that it is outdated.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(1);

/// Awaits `work`, and meanwhile reports `bytes_done`. A lost report does not matter, the next one replaces it.
async fn with_progress<T, R: Future>(
    work: impl Future<Output = T>,
    bytes_done: &AtomicU64,
    bytes_total: u64,
    report: impl Fn(SnapshotProgress) -> R,
) -> T {
    let reporting = async {
        loop {
            let next = Instant::now() + PROGRESS_INTERVAL;
            let bytes_done = bytes_done.load(Ordering::Relaxed);
            report(SnapshotProgress {
                bytes_done,
                bytes_total,
            })
            .await;
            sleep_until(next).await;
        }
    };
    tokio::select! {
        result = work => result,
        never = reporting => never,
    }
}
