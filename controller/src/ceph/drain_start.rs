//! Tells a host's drain from its next one.

use drover_proto::v1::Drain;
use drover_state::State;

/// The start of a drain. A correction of the cluster's time moves `started_ms` of a recent drain, and the timestamp of an old one.
#[derive(Clone, Copy, Debug)]
pub(super) struct DrainStart {
    started_ms: u64,
    stamp_ms: u64,
}

impl DrainStart {
    pub(super) fn new(state: &State, drain: &Drain) -> Self {
        Self {
            started_ms: drain.started_ms,
            stamp_ms: state.stamp_at(drain.started_ms),
        }
    }

    pub(super) fn is_same(self, other: Self) -> bool {
        self.started_ms == other.started_ms || self.stamp_ms == other.stamp_ms
    }
}
