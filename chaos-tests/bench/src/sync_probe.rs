//! Syncs a small file again and again, to tell a slow disk from a slow controller.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow};

/// Time between two syncs. A stall of the disk may be this much longer than the longest sync.
const INTERVAL: Duration = Duration::from_millis(25);

/// A thread that syncs until it is stopped or dropped.
pub struct SyncProbe {
    running: Sender<()>,
    thread: JoinHandle<Result<Duration>>,
}

impl SyncProbe {
    /// Creates `path`, and syncs it.
    pub fn start(path: &Path) -> Result<Self> {
        let file = File::create(path).with_context(|| format!("creating {}", path.display()))?;
        let (running, stopped) = channel();
        let thread = std::thread::spawn(move || {
            let mut longest = Duration::ZERO;
            loop {
                let began = Instant::now();
                file.write_all_at(&[1], 0).and_then(|()| file.sync_data())?;
                longest = longest.max(began.elapsed());
                if stopped.recv_timeout(INTERVAL) != Err(RecvTimeoutError::Timeout) {
                    return Ok(longest);
                }
            }
        });
        Ok(Self { running, thread })
    }

    /// Returns the longest sync.
    pub fn stop(self) -> Result<Duration> {
        drop(self.running);
        self.thread
            .join()
            .map_err(|_| anyhow!("the sync probe panicked"))?
    }
}
