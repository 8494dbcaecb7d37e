//! Writes the log on a thread of its own, so that a hung disk or journal blocks no other thread.
//!
//! A caller waits briefly for its line, so a healthy log is complete even if the process is killed right afterwards.

use std::collections::VecDeque;
use std::io::Write;
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// How long a caller waits for its line. After that, nobody waits until the log has caught up.
const WAIT_MAX: Duration = Duration::from_millis(200);
/// Lines that are kept while the log hangs; later ones are lost.
const LINES_MAX: usize = 1024;

#[derive(Default)]
pub(crate) struct Relay {
    queue: Mutex<Queue>,
    added: Condvar,
    written: Condvar,
}

#[derive(Default)]
struct Queue {
    lines: VecDeque<Vec<u8>>,
    added: u64,
    written: u64,
    is_stalled: bool,
}

impl Relay {
    fn queue(&self) -> MutexGuard<'_, Queue> {
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn add(&self, line: &[u8]) {
        let mut queue = self.queue();
        if queue.lines.len() >= LINES_MAX {
            return;
        }
        queue.lines.push_back(line.to_vec());
        queue.added += 1;
        let number = queue.added;
        self.added.notify_one();
        let is_pending = |queue: &mut Queue| !queue.is_stalled && queue.written < number;
        let waited = self.written.wait_timeout_while(queue, WAIT_MAX, is_pending);
        let (mut queue, wait) = waited.unwrap_or_else(PoisonError::into_inner);
        queue.is_stalled |= wait.timed_out();
    }

    /// Waits for a line and writes it. After an error it is lost.
    pub(crate) fn write_next(&self, to: &mut impl Write) {
        let waited = self
            .added
            .wait_while(self.queue(), |queue| queue.lines.is_empty());
        let line = waited.unwrap_or_else(PoisonError::into_inner).lines.pop_front();
        let _ = to.write_all(&line.unwrap_or_default());
        let mut queue = self.queue();
        queue.written += 1;
        queue.is_stalled &= !queue.lines.is_empty();
        self.written.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hung_log_blocks_no_caller_and_keeps_the_oldest_lines() {
        let (relay, mut log) = (Relay::default(), Vec::new());
        (0..LINES_MAX).for_each(|_| relay.add(b"a"));
        relay.add(b"b");
        (0..LINES_MAX).for_each(|_| relay.write_next(&mut log));
        assert_eq!(log, [b'a'; LINES_MAX]);
        assert!(!relay.queue().is_stalled);
    }
}
