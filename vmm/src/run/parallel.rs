//! Calls several disks at once, so that a blackout lasts as long as the slowest one instead of their sum.
//!
//! The caller and some helper threads take items from one list. The caller waits only for items that a helper has taken, and
//! never for a helper to start or to end: on a busy host that takes longer than locking a local file. Helpers inherit the
//! caller's system call filter.

use std::sync::{Arc, Mutex, mpsc};
use std::thread;

/// Calls `work` for every item, on at most `threads` threads including this one. Returns the results in the items' order.
pub(crate) fn map<T, R>(items: Vec<T>, threads: usize, work: fn(&T) -> R) -> Vec<R>
where
    T: Send + 'static,
    R: Send + 'static,
{
    let count = items.len();
    let left = Arc::new(Mutex::new(items.into_iter().enumerate()));
    let (sender, results) = mpsc::channel();
    let worker = move || {
        let next = || left.lock().expect("no holder of this lock panics").next();
        while let Some((index, item)) = next() {
            let result = work(&item);
            // After the caller has returned, no helper keeps a disk open.
            drop(item);
            let _ = sender.send((index, result));
        }
    };
    for _ in 1..threads.min(count) {
        let helper = thread::Builder::new().name("disk-helper".to_owned());
        if let Err(error) = helper.spawn(worker.clone()) {
            tracing::warn!(%error, "cannot start a thread, so some disks wait for others");
            break;
        }
    }
    worker();
    drop(worker);
    let mut results: Vec<(usize, R)> = results.iter().take(count).collect();
    assert_eq!(results.len(), count, "a helper thread has panicked");
    results.sort_by_key(|(index, _)| *index);
    results.into_iter().map(|(_, result)| result).collect()
}
