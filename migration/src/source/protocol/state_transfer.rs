//! How the source's protocol saves and sends the VM's state.

use std::time::Duration;

use super::{SourceProtocol, State};
use crate::codec::{Message, Padding, StateFrame};
use crate::digest::{Totals, digest};
use crate::source::events::Action;

/// Minimum round-trip time at which TCP slow start noticeably delays the state and lengthens the blackout.
const LONG_ROUND_TRIP: Duration = Duration::from_millis(1);
/// Size of a padding frame, in bytes. `PADDING_FRAMES_MAX` frames per round cover the state of the largest VM.
const PADDING_BYTES: usize = 8 << 10;
const PADDING_FRAMES_MAX: u64 = 128;

impl SourceProtocol {
    /// Whether the state follows this round without waiting for its acknowledgement.
    pub(super) fn sends_state_early(&self) -> bool {
        self.has_paused() && !self.post_copy && !self.config.hello.local
    }

    /// On a high-latency link, returns padding of the state's size for the end of each round before the pause. TCP
    /// begins with a window of ten segments, and returns to it after an idle time (RFC 6928; RFC 5681, section 4.1), so
    /// the state of 32 vCPUs would otherwise take five round trips.
    pub(super) fn padding(&self) -> Vec<Action> {
        let is_long = self.round_trip.is_some_and(|time| time >= LONG_ROUND_TRIP);
        if !is_long || self.has_paused() || self.streams == 0 {
            return Vec::new();
        }
        let frames = self.config.costs.state_bytes.div_ceil(PADDING_BYTES as u64);
        let frame = |_| {
            let bytes = vec![0; PADDING_BYTES];
            Action::Send(Message::Padding(Padding { bytes }))
        };
        (0..frames.min(PADDING_FRAMES_MAX)).map(frame).collect()
    }

    /// Requests the VM's state, once the last pages were sent or acknowledged.
    pub(super) fn save(&mut self, now: Duration) -> Vec<Action> {
        let blackout = self.blackout.get_or_insert_default();
        blackout.last_pages = now.saturating_sub(blackout.paused_at);
        let mut actions = vec![Action::PausePoint("source.after_last_pages")];
        if self.post_copy {
            actions.push(Action::StartPostCopy);
        }
        actions.push(Action::Save);
        self.state = State::Saving;
        actions
    }

    pub(super) fn on_saved(&mut self, state: Vec<u8>, took: Duration) -> Vec<Action> {
        let totals = Totals {
            rounds: self.round,
            pages: self.sent.pages,
            zero_pages: self.sent.zero_pages,
        };
        self.digest = digest(&state, totals);
        let blackout = self.blackout.unwrap_or_default();
        let frame = Message::State(StateFrame {
            state,
            digest: self.digest.to_vec(),
            rounds: totals.rounds,
            pages: totals.pages,
            zero_pages: totals.zero_pages,
            pause_us: micros(blackout.pause),
            last_pages_us: micros(blackout.last_pages),
            save_us: micros(took),
            before_blackout_us: micros(blackout.before),
            tracker: self.config.tracker.clone(),
            throttle_percent: self.throttle_max,
            flush_us: micros(blackout.flush),
            round_trip_us: micros(self.round_trip.unwrap_or_default()),
        });
        self.state = State::AwaitingReady;
        // Send `RoundEnd` after the save, so that its arrival gives the target an upper bound for the save time.
        let mut actions = Vec::from_iter(self.sends_state_early().then(|| self.round_end()));
        actions.extend([
            Action::Send(frame),
            Action::PausePoint("source.after_state"),
            Action::Receive,
        ]);
        actions
    }
}

fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}
