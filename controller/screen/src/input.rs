//! The input of one viewer that the VMM has not accepted yet.
//!
//! Events are numbered, and a VMM skips numbers that it has seen, also on another host. So a call with an unknown outcome is
//! repeated, and an event must never change once it was offered.

use std::collections::{BTreeSet, VecDeque};

use drover_proto::v1::input_event::Kind;
use drover_proto::v1::{InputEvent, KeyEvent, PointerEvent, WriteScreenRequest};

/// Maximum number of events per call.
const OFFERED_MAX: usize = 256;
/// Queue capacity: enough for a script's burst of some thousand characters, or minutes of typing into a guest that hangs.
const EVENTS_MAX: usize = 16_384;

/// A viewer's input events that the VMM has not accepted yet.
#[derive(Default)]
pub struct InputQueue {
    viewer: u64,
    /// The sequence number of the first entry of `events`.
    first: u64,
    events: VecDeque<Kind>,
    /// The keys and buttons that are held after the last event.
    keys: BTreeSet<u8>,
    buttons: u32,
    /// Whether the last event only moves the pointer and was never offered, so that the next move can replace it.
    ends_with_move: bool,
}

impl InputQueue {
    /// Creates an empty queue for the viewer with the id `viewer`.
    pub fn new(viewer: u64) -> Self {
        Self {
            viewer,
            ..Self::default()
        }
    }

    /// Whether the VMM has accepted all events.
    pub fn is_empty(&self) -> bool {
        self.events.is_empty()
    }

    /// Whether the viewer holds a key or a button.
    pub fn holds_any(&self) -> bool {
        !self.keys.is_empty() || self.buttons != 0
    }

    pub(crate) fn holds(&self, code: u8) -> bool {
        self.keys.contains(&code)
    }

    pub(crate) fn is_overfull(&self) -> bool {
        self.events.len() > EVENTS_MAX
    }

    fn push(&mut self, event: Kind) {
        self.events.push_back(event);
        self.ends_with_move = false;
    }

    /// Queues a key press, repeat or release. Ignores the release of a key that is not held.
    pub(crate) fn key(&mut self, code: u8, down: bool) {
        if down {
            self.keys.insert(code);
        } else if !self.keys.remove(&code) {
            return;
        }
        let code = code.into();
        self.push(Kind::Key(KeyEvent { code, down }));
    }

    pub(crate) fn point(&mut self, pointer: PointerEvent) {
        let is_move = std::mem::replace(&mut self.buttons, pointer.buttons) == pointer.buttons;
        if is_move && self.ends_with_move {
            self.events.pop_back();
        }
        self.push(Kind::Pointer(pointer));
        self.ends_with_move = is_move;
    }

    /// The next request, without VM and epoch. A request without events serves as a keep-alive.
    pub fn offer(&mut self) -> WriteScreenRequest {
        self.ends_with_move &= self.events.len() > OFFERED_MAX;
        let events = self.events.iter().take(OFFERED_MAX);
        WriteScreenRequest {
            viewer: self.viewer,
            first: self.first,
            events: events.map(|kind| InputEvent { kind: Some(*kind) }).collect(),
            ..WriteScreenRequest::default()
        }
    }

    /// Removes the first `count` events, which the VMM has accepted from the last request.
    pub fn accept(&mut self, count: usize) {
        let count = count.min(self.events.len());
        self.events.drain(..count);
        self.first += count as u64;
        self.ends_with_move &= !self.events.is_empty();
    }

    /// Replaces the queued events with a release of all keys and buttons. Does nothing if nothing is queued or held.
    pub fn cancel(&mut self) {
        if self.is_empty() && !self.holds_any() {
            return;
        }
        self.accept(self.events.len());
        (self.keys, self.buttons) = (BTreeSet::new(), 0);
        self.push(Kind::ReleaseAll(true));
    }
}
