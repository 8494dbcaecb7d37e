//! Moves VMs away from hosts that have lost a pool or a guest uplink, as [`drover_state::evacuation`] plans.

use std::sync::Arc;
use std::time::{Duration, Instant};

use drover_proto::v1::command::Kind;
use drover_state::State;
use drover_state::evacuation::Planner;

use super::{Clock, Reconciler, starts};
use crate::leader::memory::LeaderMemory;

pub(super) struct Evacuations {
    memory: Arc<LeaderMemory>,
    planner: Planner,
    /// The instant from which the planner's timestamps are measured.
    began: Instant,
}

impl Evacuations {
    pub(super) fn new(memory: Arc<LeaderMemory>) -> Self {
        Self {
            memory,
            planner: Planner::default(),
            began: Instant::now(),
        }
    }
}

impl Reconciler for Evacuations {
    const NAME: &'static str = "evacuations";
    const PERIOD: Duration = Duration::from_secs(1);
    /// During a recovery the planner only resets its timers.
    const IN_RECOVERY: bool = true;

    fn begin(&mut self, _term: u64) {
        self.planner = Planner::default();
    }

    fn plan(&mut self, state: &State, now: Clock) -> Vec<Kind> {
        let now_ms = now.instant.saturating_duration_since(self.began).as_millis();
        let is_responsive = starts::is_responsive(&self.memory, state, now);
        let pools = |host: &str| is_responsive(host).then(|| self.memory.leases.pools(host));
        self.planner
            .plan(state, u64::try_from(now_ms).unwrap_or_default(), pools)
    }
}
