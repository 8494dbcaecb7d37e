//! Writes that no flush covers yet, kept for replay after a server has lost them, without IO.
//!
//! A completed write may still be in the server's memory. If the server crashes and comes back, the guest, which kept
//! running, would find old content where it has read new one, without an error. A disk does not do that. So changes
//! are kept until a flush that began after their completion has succeeded, and are replayed in order on each new
//! connection before anything else. The amount is limited: a writer that exceeds it flushes first.
//!
//! Trimmed ranges are not kept: their content is undefined.

use std::collections::VecDeque;

use super::wire::Payload;

/// Above this, a writer flushes first, bytes.
const KEPT_BYTES_MAX: usize = 8 << 20;
/// Memory of a change besides its data, bytes.
const CHANGE_OVERHEAD_BYTES: usize = 64;

/// The new content of a range.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Content {
    /// Data.
    Data(Payload),
    /// This number of zeroes.
    Zeroes(u32),
}

struct Change {
    number: u64,
    at: u64,
    content: Content,
    /// The number of completed changes, counted when this one completed.
    answered: Option<u64>,
}

/// The changes since the last flush.
#[derive(Default)]
pub struct UnflushedWrites {
    changes: VecDeque<Change>,
    last: u64,
    answered: u64,
    bytes: usize,
}

fn size_of_change(content: &Content) -> usize {
    let data = match content {
        Content::Data(data) => data.len(),
        Content::Zeroes(_) => 0,
    };
    data + CHANGE_OVERHEAD_BYTES
}

impl UnflushedWrites {
    /// A change is about to be requested. Returns its number.
    pub fn begin(&mut self, at: u64, content: Content) -> u64 {
        self.last += 1;
        self.bytes += size_of_change(&content);
        self.changes.push_back(Change {
            number: self.last,
            at,
            content,
            answered: None,
        });
        self.last
    }

    fn retain(&mut self, keep: impl Fn(&Change) -> bool) {
        self.changes.retain(|change| keep(change));
        self.bytes = self
            .changes
            .iter()
            .map(|change| size_of_change(&change.content))
            .sum();
    }

    /// The change was answered; `done`: it has succeeded.
    pub fn on_reply(&mut self, number: u64, done: bool) {
        if !done {
            return self.retain(|change| change.number != number);
        }
        self.answered += 1;
        let place = self.changes.binary_search_by_key(&number, |change| change.number);
        if let Some(change) = place.ok().and_then(|place| self.changes.get_mut(place)) {
            change.answered = Some(self.answered);
        }
    }

    /// A flush begins: returns the mark for [`Self::on_flushed`].
    pub fn begin_flush(&self) -> u64 {
        self.answered
    }

    /// The flush that began at `mark` has succeeded.
    pub fn on_flushed(&mut self, mark: u64) {
        self.retain(|change| change.answered.is_none_or(|answered| answered > mark));
    }

    /// Whether a flush is due.
    pub fn is_full(&self) -> bool {
        self.bytes > KEPT_BYTES_MAX
    }

    /// Whether there are none.
    pub fn is_empty(&self) -> bool {
        self.changes.is_empty()
    }

    /// All changes with their offsets, in the order of the requests.
    pub fn all(&self) -> impl Iterator<Item = (u64, &Content)> {
        self.changes.iter().map(|change| (change.at, &change.content))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn kept(unflushed: &UnflushedWrites) -> Vec<u64> {
        unflushed.all().map(|(at, _)| at).collect()
    }

    #[test]
    fn a_flush_covers_changes_answered_before_it_began() {
        let mut unflushed = UnflushedWrites::default();
        let [first, second, third, refused] =
            [1, 2, 3, 4].map(|at| unflushed.begin(at, Content::Data(vec![0; 512].into())));
        unflushed.on_reply(second, true);
        unflushed.on_reply(refused, false);
        let mark = unflushed.begin_flush();
        unflushed.on_reply(first, true);
        unflushed.on_flushed(mark);
        assert_eq!(kept(&unflushed), [1, 3], "one was answered too late, one was not");
        unflushed.on_reply(third, true);
        unflushed.on_flushed(unflushed.begin_flush());
        assert!(unflushed.is_empty());
        assert_eq!(unflushed.bytes, 0);
    }

    #[test]
    fn many_writes_require_a_flush() {
        let mut unflushed = UnflushedWrites::default();
        while !unflushed.is_full() {
            let number = unflushed.begin(0, Content::Data(vec![0; 1 << 20].into()));
            unflushed.on_reply(number, true);
        }
        assert_eq!(kept(&unflushed).len(), 8);
        unflushed.on_flushed(unflushed.begin_flush());
        assert!(!unflushed.is_full());
    }
}
