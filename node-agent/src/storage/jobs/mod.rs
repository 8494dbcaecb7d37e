//! Long-running work on storage that the desired state orders, with its reports to the controllers.

pub mod snapshots;
pub mod volumes;

use std::time::Duration;

/// Time between two progress reports.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(250);
/// Time limit of a progress report; after that it is outdated.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(1);
