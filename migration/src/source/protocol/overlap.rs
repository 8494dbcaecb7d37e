//! Keeps the streams busy from one round to the next, while the switchover is out of reach.
//!
//! ```text
//!  Sending ─▶ FetchingEarly ─▶ EndingStreams ─▶ Sending (next round) ─▶ AwaitingEarlierAck ─▶ end of that round
//! ```
//!
//! The dirty log is fetched while the streams send their queued jobs, and the next round begins without the
//! acknowledgement. That is read before any other reply is needed.
//!
//! **Why no page is overwritten by an older version.** Every stream still ends the round before a page of the next one is
//! read, and the target handles nothing behind that end until it has written the whole round.
//!
//! Such a round's dirty set is slightly outdated, and its last bytes are still in socket buffers. So it only ever leads
//! to another round. Any other decision waits for the acknowledgement and fetches the log again.

use std::time::Duration;

use super::{SourceProtocol, State};
use crate::bandwidth;
use crate::convergence::{self, Decision, Sample};
use crate::meter::Meter;
use crate::pages::PageSet;
use crate::source::events::Action;

/// Minimum size of the next round, in bytes per stream. It begins behind a full socket buffer, which must not distort
/// its measured bandwidth much.
const STREAM_BYTES_MIN: u64 = 32 << 20;
/// Minimum bandwidth, in bytes per second. Below it the gap between rounds is negligible, and a stream could wait for
/// the others long enough to count as stalled.
const BANDWIDTH_MIN: u64 = 64 << 20;

/// The state of overlapping rounds.
#[derive(Debug, Default)]
pub(super) struct Overlap {
    /// When the dirty log was fetched, if that was before the end of this round.
    fetched_at: Option<Duration>,
    /// Whether the acknowledgement of the previous round is still unread.
    is_ack_due: bool,
}

impl SourceProtocol {
    /// Reads the acknowledgement of the previous round, if it is due.
    pub(super) fn await_earlier_ack(&mut self) -> Option<Vec<Action>> {
        std::mem::take(&mut self.overlap.is_ack_due)
            .then(|| self.transition(State::AwaitingEarlierAck, [Action::Receive]))
    }

    /// After the round's last job: fetches the dirty log if the rewritten pages alone require another round.
    pub(super) fn fetch_early(&mut self, now: Duration) -> Option<Vec<Action>> {
        self.measure_for_overlap(now, now)?;
        Some(self.transition(State::FetchingEarly, [Action::FetchDirty]))
    }

    pub(super) fn on_fetched_early(&mut self, now: Duration, dirty: PageSet) -> Vec<Action> {
        self.queue.defer_rewritten(dirty);
        self.overlap.fetched_at = Some(now);
        self.end_streams(now)
    }

    /// After the streams have ended the round: begins the next one, unless the acknowledgement is needed first.
    pub(super) fn overlap_next_round(&mut self, now: Duration) -> Option<Vec<Action>> {
        let fetched_at = self.overlap.fetched_at.take()?;
        let (sample, meter) = self.measure_for_overlap(now, fetched_at)?;
        (self.meter, self.dirty_rate, self.log_fetched_at) = (meter, sample.dirty_rate, fetched_at);
        self.overlap.is_ack_due = true;
        self.queue.requeue_rewritten();
        let mut actions = vec![self.round_end(), Action::PausePoint("source.round_end")];
        actions.extend(self.apply_rules(now, sample));
        Some(actions)
    }

    /// The measurements of the round as if it ended now, provided that the next round may overlap it.
    fn measure_for_overlap(&self, now: Duration, fetched_at: Duration) -> Option<(Sample, Meter)> {
        let intent = &self.config.intent;
        if self.streams == 0 || self.has_paused() || (intent.post_copy && self.post_copy_requested) {
            return None;
        }
        let mut meter = self.meter.clone();
        meter.round(
            self.round_sent.effective_bytes(),
            now.saturating_sub(self.round_began),
        );
        let mut sample = self.sample(now);
        sample.bandwidth = meter.estimate(intent.bandwidth);
        sample.dirty_rate = bandwidth::rate(sample.remaining, fetched_at.saturating_sub(self.log_fetched_at));
        let may_overlap = sample.remaining >= u64::from(self.streams) * STREAM_BYTES_MIN
            && sample.bandwidth >= BANDWIDTH_MIN
            && !convergence::fits(&sample, intent)
            && matches!(
                convergence::decide(&sample, &self.trend.after(&sample), intent),
                Decision::NextRound | Decision::Throttle(_)
            );
        may_overlap.then_some((sample, meter))
    }
}
