//! Locks files that another process may be about to release.

use std::fs::File;
use std::os::fd::AsFd;
use std::path::Path;
use std::time::{Duration, Instant};

use drover_proto::{ApiError, Code};
use rustix::fs::{FlockOperation, flock};

use super::backend::unusable;

/// A killed process releases its files one after the other: the lock of its folder, by which its agent knows that it
/// is gone, before those of its disks. This is the time limit for the rest, which takes seconds on an overloaded
/// host.
const LOCK_TIMEOUT: Duration = Duration::from_secs(10);
const LOCK_RETRY_INTERVAL: Duration = Duration::from_millis(5);

/// Locks a file that another process may be about to release.
pub(super) fn lock(file: &File, operation: FlockOperation, path: &Path) -> Result<(), ApiError> {
    lock_within(file, operation, path, LOCK_TIMEOUT)
}

/// [`lock`] with another time limit.
pub(super) fn lock_within(
    file: &File,
    operation: FlockOperation,
    path: &Path,
    timeout: Duration,
) -> Result<(), ApiError> {
    let until = Instant::now() + timeout;
    loop {
        match flock(file.as_fd(), operation) {
            Ok(()) => return Ok(()),
            Err(rustix::io::Errno::INTR) => {}
            Err(rustix::io::Errno::WOULDBLOCK) if Instant::now() < until => {
                std::thread::sleep(LOCK_RETRY_INTERVAL);
            }
            Err(rustix::io::Errno::WOULDBLOCK) => {
                let message = format!("disk {} is locked by another process", path.display());
                return Err(ApiError::new(Code::DiskLocked, message).field("disks"));
            }
            Err(error) => return Err(unusable(path, &format!("cannot be locked: {error}"))),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;
    use std::{fs, thread};

    use super::*;

    const EXCLUSIVE: FlockOperation = FlockOperation::NonBlockingLockExclusive;

    #[test]
    fn a_lock_that_is_released_during_the_wait_is_got() {
        let (holder, path) = tempfile::NamedTempFile::new().unwrap().into_parts();
        lock(&holder, EXCLUSIVE, &path).unwrap();
        let next = File::open(&path).unwrap();
        let refused = lock_within(&next, EXCLUSIVE, &path, Duration::ZERO).unwrap_err();
        assert_eq!(refused.code, Code::DiskLocked);

        let (sender, task) = mpsc::channel();
        let waiter = thread::spawn(move || {
            sender.send(fs::read_link("/proc/thread-self").unwrap()).unwrap();
            lock(&next, EXCLUSIVE, &path)
        });
        // The thread sleeps only between two attempts.
        let stat = Path::new("/proc").join(task.recv().unwrap()).join("stat");
        while fs::read_to_string(&stat).is_ok_and(|stat| !stat.contains(") S ")) {
            thread::yield_now();
        }
        drop(holder);
        waiter.join().unwrap().unwrap();
    }
}
