//! Flattens a clone in the background, in the process that has its lock.
//!
//! ```text
//!   the agent creates the pin ──► copy each inherited object ──► separate ──► the pin and unused ancestors are removed
//! ```
//!
//! The process keeps no state: after a migration, a takeover or a crash, the next one begins again and finds the copied
//! objects. A plain `rbd_flatten` would be unsafe in three ways:
//!
//! - It skips objects that the object map lists. A write that failed, for example in a full pool, leaves such an entry without
//!   the object, and the inherited data would be lost. So each object is copied by a write of its own first.
//! - It unregisters the clone at its parent before it removes the clone's link. After a crash in between, the parent could be
//!   removed while the clone cannot be opened without it. So a second, empty clone, the *pin*, keeps the parent until the link
//!   is gone. The pin also serves as the request to flatten.
//! - Clients that have a snapshot of the image open, such as the writers of its clones, do not notice the change, and read zeros
//!   once the ancestors are removed. So an image is flattened only while it has no snapshots.

use std::io;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use tracing::{info, warn};

use crate::disk::Disk;

/// Name suffix of an image's pin.
pub const PIN: &str = ".pin";
/// Interval for polling whether the disk is acquired and has no snapshots.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Pause after a failure.
const RETRY_INTERVAL: Duration = Duration::from_secs(300);

/// Waits; returns false if the process is ending.
fn pause(ending: &Receiver<()>, duration: Duration) -> bool {
    ending.recv_timeout(duration) == Err(RecvTimeoutError::Timeout)
}

/// Flattens the disk if it has a pin, and then calls `unpin`. Returns early when the sender of `ending` is dropped.
pub fn run(disk: &Disk<'_>, name: &str, ending: &Receiver<()>, unpin: &dyn Fn() -> io::Result<()>) {
    let mut interval = POLL_INTERVAL;
    while pause(ending, interval) {
        interval = match attempt(disk, name, ending, unpin) {
            Ok(true) => return,
            // The disk was released meanwhile.
            Err(error) if error.raw_os_error() == Some(libc::EROFS) => POLL_INTERVAL,
            Ok(false) => POLL_INTERVAL,
            Err(error) => {
                warn!(image = name, "flattening is postponed: {error}");
                RETRY_INTERVAL
            }
        };
    }
}

/// Makes one attempt to flatten the disk. Returns true if no work remains.
fn attempt(
    disk: &Disk<'_>,
    name: &str,
    ending: &Receiver<()>,
    unpin: &dyn Fn() -> io::Result<()>,
) -> io::Result<bool> {
    // Access the image without locking the disk, so that a hand-over does not wait for these reads.
    let image = disk.image();
    if !disk.is_owned() || !image.snapshots()?.is_empty() {
        return Ok(false);
    }
    if image.pool.open(&format!("{name}{PIN}"), false)?.is_none() {
        return Ok(true);
    }
    if image.parent_name()?.is_some() {
        info!(image = name, "flattening");
        if !copy_inherited(disk, ending)? || !disk.separate()? {
            return Ok(false);
        }
    }
    unpin().map(|()| true)
}

/// Copies the objects inherited from the ancestors into the image. Returns false if interrupted.
fn copy_inherited(disk: &Disk<'_>, ending: &Receiver<()>) -> io::Result<bool> {
    let image = disk.image();
    let (ranges, object_bytes, bytes) = (image.inherited()?, image.object_bytes()?, image.bytes()?);
    let needed: u64 = ranges.iter().map(|range| range.end - range.start).sum();
    if image.pool.space()?.is_some_and(|(_, free)| needed > free / 2) {
        return Err(io::Error::other(
            "it could take more than half of the pool's free space",
        ));
    }
    for range in ranges {
        let first = range.start - range.start % object_bytes;
        for at in (first..range.end.min(bytes)).step_by(object_bytes as usize) {
            let began = Instant::now();
            disk.change(|image| image.copy_up(at))?;
            // Pause as long as the copy took, to leave at least half of the I/O time to the guest.
            if !pause(ending, began.elapsed()) || !image.snapshots()?.is_empty() {
                return Ok(false);
            }
        }
    }
    Ok(true)
}
