//! Discards the missing pages of a post-copy as the source names them, most of them while the guest still runs there.
//!
//! A discard is final. It is accepted only in a round without pages, when all earlier rounds are written, and
//! afterwards pages are accepted only by post-copy. So no outdated content can return to a discarded page, and no guest
//! can run with a discarded page that is not in the missing set.

use std::time::Duration;

use drover_proto::ApiError;

use super::TargetProtocol;
use crate::codec::{Missing, bad_frame};
use crate::handshake::feature;
use crate::pages::PageSet;
use crate::post_copy::{self, MissingPages};
use crate::target::events::Action;

impl TargetProtocol {
    pub(super) fn discard<'a>(
        &mut self,
        now: Duration,
        pages: &Missing,
    ) -> Result<Vec<Action<'a>>, ApiError> {
        if !self.has_feature(feature::POST_COPY) {
            return Err(bad_frame("received a Discard frame, which was not negotiated"));
        }
        if self.round_pages > 0 || self.round_zero_pages > 0 {
            return Err(bad_frame(format!(
                "received a Discard frame in round {}, which has pages",
                self.round
            )));
        }
        let total = self.total_pages;
        let runs = post_copy::missing_runs(pages, total)?;
        let discarded = self
            .discarded
            .get_or_insert_with(|| MissingPages::new(now, PageSet::empty(total)));
        for run in &runs {
            discarded.declare(*run);
            // Count the run as covered, because the post-copy will deliver it.
            self.covered.insert(*run);
        }
        Ok(self.with_progress(now, Action::Discard(runs)))
    }

    pub(super) fn refuse_after_discard(&self, what: &str) -> Result<(), ApiError> {
        if self.discarded.is_some() {
            return Err(bad_frame(format!("received {what} after a Discard frame")));
        }
        Ok(())
    }
}
