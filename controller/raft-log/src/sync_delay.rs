//! A slow or hung disk for tests; only in builds with the feature `chaos`.

use std::path::Path;
use std::time::{Duration, Instant};

/// A file in the store's folder that holds an extra delay for each sync, in milliseconds.
const FILE: &str = "sync-delay-ms";
/// How often a delayed sync rereads the delay file, so that a new delay takes effect while the sync waits.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

pub(crate) fn wait(folder: &Path) {
    let begun = Instant::now();
    let left = || {
        let delay_ms = std::fs::read_to_string(folder.join(FILE))
            .ok()?
            .trim()
            .parse()
            .ok()?;
        Duration::from_millis(delay_ms).checked_sub(begun.elapsed())
    };
    while cfg!(feature = "chaos")
        && let Some(left) = left()
    {
        std::thread::sleep(left.min(POLL_INTERVAL));
    }
}
