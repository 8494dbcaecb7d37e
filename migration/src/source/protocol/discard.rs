//! Makes the target of a post-copy discard its outdated pages while the guest still runs at the source.
//!
//! ```text
//!  (end of the open round) ─▶ FetchingOutdated ─▶ SendingMissingSet ─▶ AwaitingAck ─▶ Pausing
//!                                    ▲                  while the passes shrink │
//!                                    └──────────────────────────────────────────┘
//! ```
//!
//! Each pass is a round without page content that lists only pages not listed before. The pass after the pause is
//! therefore short, because a guest mostly rewrites the same pages.
//!
//! A long pass before the pause takes several rounds. The target's kernel buffers its frames, so only the acknowledgements
//! tell the source that the target is still working.
//!
//! The open round is ended first, since a page in flight could otherwise arrive after its discard. From the first
//! pass on there is no way back to pre-copy: the attempt ends by post-copy or fails, and the next one has a new target.

use std::collections::VecDeque;
use std::time::Duration;

use super::{SourceProtocol, State};
use crate::codec::{Message, Missing};
use crate::convergence::ROUNDS_MAX;
use crate::pages::PageSet;
use crate::post_copy;
use crate::source::events::Action;

/// Maximum number of passes before the pause.
const PASSES_MAX: u32 = 5;
/// Page count at which a discard pass takes only milliseconds, so that the guest dirties few pages meanwhile.
const FEW_PAGES: u64 = 256;
/// Number of runs after which a round ends. At about 10 µs per run, the target stays far below the slow-peer timeout.
const ROUND_RUNS: u64 = 1 << 19;
/// Maximum number of added discard rounds, to stay within the target's round limit. A huge guest gets longer rounds.
const ADDED_ROUNDS_MAX: u32 = 8 * ROUNDS_MAX;

/// The state of the discard passes.
#[derive(Debug, Default)]
pub(super) struct Discards {
    passes: u32,
    /// Number of pages in the last pass.
    last_pages: u64,
    /// Whether to stop discarding, because another pass would not shorten the blackout.
    are_enough: bool,
    /// Frames of the last pass that have not been sent yet.
    unsent: VecDeque<Missing>,
}

impl Discards {
    /// Whether the missing set has taken the place of the page queue.
    fn have_begun(&self) -> bool {
        self.passes > 0
    }

    fn count_pass(&mut self, pages: u64) {
        let shrinks = !self.have_begun() || pages < self.last_pages;
        (self.passes, self.last_pages) = (self.passes + 1, pages);
        self.are_enough = pages <= FEW_PAGES || !shrinks || self.passes >= PASSES_MAX;
    }

    /// Removes and returns unsent frames, stopping once they contain `runs_max` page runs.
    fn take_round(&mut self, runs_max: u64) -> Vec<Missing> {
        let (mut frames, mut runs) = (Vec::new(), 0);
        while runs < runs_max
            && let Some(frame) = self.unsent.pop_front()
        {
            // Count runs per bitmap byte, so that a long run, which takes longer to discard, counts several times.
            let in_byte = |byte: &u8| u64::from((byte & !(byte << 1)).count_ones());
            runs += frame.bitmap.iter().map(in_byte).sum::<u64>();
            frames.push(frame);
        }
        frames
    }
}

impl SourceProtocol {
    /// The next step before the pause; `None`: the VM can be paused.
    pub(super) fn discard_before_pause(&mut self, now: Duration) -> Option<Vec<Action>> {
        if !self.discards.unsent.is_empty() {
            return Some(self.send_discard_round(now));
        }
        if !self.post_copy || self.discards.are_enough {
            return None;
        }
        if self.in_round {
            let (round, last) = (self.round, false);
            return Some(self.transition(State::EndingStreams, [Action::EndStreams { round, last }]));
        }
        Some(self.transition(State::FetchingOutdated, [Action::FetchDirty]))
    }

    pub(super) fn on_outdated_fetched(&mut self, now: Duration, dirty: PageSet) -> Vec<Action> {
        if self.discards.have_begun() {
            let actions = self.send_discards(now, &dirty);
            self.queue.keep_spare(dirty);
            return actions;
        }
        self.queue.next_round(dirty);
        let unsent = self.queue.take_all();
        self.missing = PageSet::empty(self.config.total_pages);
        self.send_discards(now, &unsent)
    }

    /// Runs one discard pass, which adds `outdated` to the missing set.
    pub(super) fn send_discards(&mut self, now: Duration, outdated: &PageSet) -> Vec<Action> {
        let (messages, added) = post_copy::add_missing(&mut self.missing, outdated);
        self.missing_count += added;
        self.discards.count_pass(added);
        self.discards.unsent.extend(messages);
        self.send_discard_round(now)
    }

    fn send_discard_round(&mut self, now: Duration) -> Vec<Action> {
        // No page is named twice, so all passes together have at most one run for each page.
        let runs_max = match self.has_paused() {
            true => u64::MAX,
            false => ROUND_RUNS.max(self.config.total_pages / u64::from(ADDED_ROUNDS_MAX)),
        };
        let messages = self.discards.take_round(runs_max);
        self.open_round(now);
        self.state = State::SendingMissingSet;
        let mut actions: Vec<Action> = messages
            .into_iter()
            .map(Message::Discard)
            .map(Action::Send)
            .collect();
        actions.push(Action::EndStreams {
            round: self.round,
            last: false,
        });
        actions
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Number of passes for a guest that dirties `added[i]` new pages in pass `i`.
    fn passes(added: &[u64]) -> u32 {
        let mut discards = Discards::default();
        for pages in added {
            if !discards.are_enough {
                discards.count_pass(*pages);
            }
        }
        discards.passes
    }

    #[test]
    fn discard_passes_stop_on_few_pages_no_progress_or_the_pass_limit() {
        assert_eq!(passes(&[90_000, 4000, 100, 1]), 3);
        assert_eq!(passes(&[90_000, 4000, 4000, 1]), 3);
        assert_eq!(passes(&[9000, 8000, 7000, 6000, 5000, 4000, 3000]), PASSES_MAX);
    }
}
