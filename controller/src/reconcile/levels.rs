//! Raises the cluster's feature level when all controllers support the next one, unless it is held: see
//! `drover_state::levels`.

use std::time::Duration;

use drover_proto::v1::RaiseFeatureLevel;
use drover_proto::v1::command::Kind;
use drover_state::State;

use super::{Clock, Reconciler};
use crate::consensus::{Consensus, is_held};

pub(super) struct Levels {
    consensus: Consensus,
}

impl Levels {
    pub(super) fn new(consensus: Consensus) -> Self {
        Self { consensus }
    }
}

impl Reconciler for Levels {
    const NAME: &'static str = "levels";
    const PERIOD: Duration = Duration::from_secs(1);
    const IN_RECOVERY: bool = true;

    fn plan(&mut self, state: &State, _now: Clock) -> Vec<Kind> {
        let level = self.consensus.common_feature_level();
        if level <= state.feature_level() || is_held(state) {
            return Vec::new();
        }
        vec![Kind::RaiseFeatureLevel(RaiseFeatureLevel { level })]
    }
}
