//! Drives a cluster shutdown, and ends it after the hosts have rebooted: see [`drover_state::cluster_shutdown`].

use std::time::{Duration, Instant};

use drover_proto::v1::AdvanceShutdown;
use drover_proto::v1::command::Kind;
use drover_state::cluster_shutdown::{most_hosts_rebooted, step_at};
use drover_state::limits::BOOT_WAIT_MS;
use drover_state::{State, Topic};

use super::{Clock, Reconciler};

#[derive(Default)]
pub(super) struct ClusterShutdown {
    /// When this leader first observed that most hosts had rebooted.
    rebooted_since: Option<Instant>,
}

impl Reconciler for ClusterShutdown {
    const NAME: &'static str = "cluster_shutdown";
    const PERIOD: Duration = Duration::from_secs(1);
    const TOPIC: Option<Topic> = Some(Topic::Shutdowns);

    fn begin(&mut self, _term: u64) {
        self.rebooted_since = None;
    }

    fn is_idle(&self, state: &State) -> bool {
        state.shutdown().is_none()
    }

    fn plan(&mut self, state: &State, now: Clock) -> Vec<Kind> {
        self.rebooted_since = most_hosts_rebooted(state).then(|| self.rebooted_since.unwrap_or(now.instant));
        let has_waited = self.rebooted_since.is_some_and(|since| {
            now.instant.saturating_duration_since(since) >= Duration::from_millis(BOOT_WAIT_MS)
        });
        Vec::from_iter(
            step_at(state, has_waited, now.unix_ms)
                .map(|_| Kind::AdvanceShutdown(AdvanceShutdown { has_waited })),
        )
    }
}
