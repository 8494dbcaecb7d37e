//! The counter behind content ids, UUIDs, and the numbers that identify or order records.
//!
//! Below [`ID_COUNTER`] it is the number of the next event. From that level on it is a counter of its own, so versions may
//! add different events and still agree on all ids. It continues above the event numbers, also in a restored backup.

use super::Tx;
use crate::levels::ID_COUNTER;
use crate::state::State;

impl State {
    /// The counter's next value, after the current command has taken `taken` values.
    fn next_id(&self, taken: u64) -> u64 {
        match self.feature_level >= ID_COUNTER {
            true => self.last_id + taken + 1,
            false => self.next_event,
        }
    }

    /// Lets the counter continue above all event numbers, if the feature level has just risen from `former_level`.
    pub(super) fn begin_ids(&mut self, former_level: u32) {
        if former_level < ID_COUNTER && self.feature_level >= ID_COUNTER {
            self.last_id = self.next_event;
        }
    }

    /// A content id for the leader to put into a command.
    pub fn new_content_id(&self, now_ms: u64) -> u64 {
        content_id(self.rising_ms(now_ms), self.next_id(0))
    }
}

impl Tx<'_> {
    /// Takes a value from the counter. Below [`ID_COUNTER`], the value repeats until the caller adds an event.
    pub(super) fn take_id(&self) -> u64 {
        let id = self.state.next_id(self.ids_taken.get());
        if self.state.feature_level >= ID_COUNTER {
            self.ids_taken.set(self.ids_taken.get() + 1);
        }
        id
    }

    pub(super) fn new_content_id(&self) -> u64 {
        content_id(self.rising_ms(), self.take_id())
    }
}

/// A content id names a volume's file. The time makes it unique also among clusters on the same storage, so nobody mistakes
/// an old file for this one and a late removal cannot hit it. JSON represents it exactly.
fn content_id(rising_ms: u64, id: u64) -> u64 {
    rising_ms.saturating_mul(1_000) + id % 1_000
}
