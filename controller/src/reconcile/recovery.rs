//! Ends the recovery of a restored cluster after all hosts have reported their VMs. Below feature level 3, the leases
//! from before the restore must have expired too.

use std::sync::Arc;
use std::time::{Duration, Instant};

use drover_proto::v1::EndRecoveryRequest;
use drover_proto::v1::command::Kind;
use drover_state::State;

use super::{Clock, Reconciler};
use crate::leader::memory::LeaderMemory;

/// How long to wait for hosts that joined after the backup and are missing from the state. Covers several of their retries.
const UNKNOWN_HOSTS_WAIT: Duration = Duration::from_secs(15);

pub(super) struct Recovery {
    memory: Arc<LeaderMemory>,
    /// When this leader first saw the recovery. The wait starts then, because hosts cannot report without a leader.
    since: Option<Instant>,
}

impl Recovery {
    pub(super) fn new(memory: Arc<LeaderMemory>) -> Self {
        Self { memory, since: None }
    }
}

impl Reconciler for Recovery {
    const NAME: &'static str = "recovery";
    const PERIOD: Duration = Duration::from_secs(1);
    const IN_RECOVERY: bool = true;

    fn begin(&mut self, _term: u64) {
        self.since = None;
    }

    fn is_idle(&self, state: &State) -> bool {
        state.recovery().is_none()
    }

    fn plan(&mut self, state: &State, now: Clock) -> Vec<Kind> {
        let Some(recovery) = state.recovery() else {
            self.since = None;
            return Vec::new();
        };
        let waited = now
            .instant
            .saturating_duration_since(*self.since.get_or_insert(now.instant));
        let leases_last = self.memory.lost_leases.remaining(state, now.instant);
        if recovery.hosts.is_empty() && waited >= UNKNOWN_HOSTS_WAIT && leases_last.is_zero() {
            vec![Kind::EndRecovery(EndRecoveryRequest::default())]
        } else {
            Vec::new()
        }
    }
}

#[cfg(test)]
mod tests {
    use drover_proto::v1::{InitCluster, RaiseFeatureLevel, RestoreClusterRequest, Settings};

    use super::*;
    use crate::reconcile::tests_support::apply;

    /// The first whole second after the restore at which a recovery without hosts ends.
    fn seconds_to_end(lease_ms: u64, level: u32) -> Option<u64> {
        let mut state = State::default();
        let settings = Some(Settings {
            lease_ms,
            drift_margin_ms: lease_ms / 10,
            ..Settings::default()
        });
        let cluster_id = "test".to_owned();
        apply(
            &mut state,
            Kind::InitCluster(InitCluster { cluster_id, settings }),
        );
        let data = state.encode();
        apply(&mut state, Kind::RaiseFeatureLevel(RaiseFeatureLevel { level }));
        let backup = RestoreClusterRequest {
            total: data.len() as u64,
            data,
            ..RestoreClusterRequest::default()
        };
        apply(&mut state, Kind::RestoreCluster(backup));
        let (mut task, start) = (Recovery::new(Arc::default()), Instant::now());
        (0..100).find(|seconds| {
            let instant = start + Duration::from_secs(*seconds);
            !task.plan(&state, Clock { instant, unix_ms: 0 }).is_empty()
        })
    }

    #[test]
    fn recovery_waits_for_unknown_hosts_and_old_leases() {
        assert_eq!(
            seconds_to_end(5_000, 2),
            Some(33),
            "the lease may have been set to 30 s"
        );
        assert_eq!(seconds_to_end(60_000, 2), Some(66));
    }

    #[test]
    fn recovery_skips_the_lease_wait_at_the_witness_feature_level() {
        assert_eq!(seconds_to_end(60_000, drover_state::levels::WITNESSES), Some(15));
    }
}
