//! Drives a cluster shutdown, and ends it after the hosts have rebooted: see [`drover_state::cluster_shutdown`].

use std::sync::Arc;
use std::time::{Duration, Instant};

use drover_proto::v1::command::Kind;
use drover_proto::v1::{AdvanceShutdown, ShutdownPhase};
use drover_state::cluster_shutdown::{Step, most_hosts_rebooted, step_at};
use drover_state::limits::BOOT_WAIT_MS;
use drover_state::{State, Topic};

use super::{Clock, Reconciler};
use crate::leader::memory::LeaderMemory;

pub(super) struct ClusterShutdown {
    memory: Arc<LeaderMemory>,
    /// When this leader first observed that most hosts had rebooted.
    rebooted_since: Option<Instant>,
}

impl ClusterShutdown {
    pub(super) fn new(memory: Arc<LeaderMemory>) -> Self {
        Self {
            memory,
            rebooted_since: None,
        }
    }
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
        let awaits_ceph = || self.memory.ceph.planner.lock().holds_shutdown(state, now.instant);
        Vec::from_iter(
            step_at(state, has_waited, now.unix_ms)
                .filter(|step| *step != Step::Enter(ShutdownPhase::Stopped) || !awaits_ceph())
                .map(|_| Kind::AdvanceShutdown(AdvanceShutdown { has_waited })),
        )
    }
}

#[cfg(test)]
mod tests {
    use drover_proto::v1::{CephDaemon, CephDaemonKind, CephPhase, NoteCeph, ShutdownClusterRequest};

    use super::*;
    use crate::reconcile::tests_support::{apply, cluster_with_ceph_pool, seconds_until_command};

    #[test]
    fn shutdown_waits_15_seconds_for_the_flags_of_osds_on_hosts() {
        for (host, seconds) in [("host1", 15), ("", 0)] {
            let mut state = cluster_with_ceph_pool("host1");
            let osd = CephDaemon {
                kind: CephDaemonKind::Osd.into(),
                phase: CephPhase::Ready.into(),
                id: "00000000-0000-4000-8000-000000000001".into(),
                host: host.into(),
                osd: Some(1),
                ..CephDaemon::default()
            };
            let note = NoteCeph {
                revision: state.ceph().revision,
                fsid: "aaaaaaaa-0000-4000-8000-000000000000".into(),
                pools: vec!["ceph1".into()],
                changed: vec![osd],
                ..NoteCeph::default()
            };
            apply(&mut state, Kind::NoteCeph(note));
            apply(
                &mut state,
                Kind::ShutdownCluster(ShutdownClusterRequest::default()),
            );
            let mut task = ClusterShutdown::new(Arc::default());
            assert_eq!(seconds_until_command(&mut task, &state, 0..99), Some(seconds));
        }
    }
}
