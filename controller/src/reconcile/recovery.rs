//! Ends the recovery of a restored cluster after all hosts have reported their VMs.

use std::time::{Duration, Instant};

use drover_proto::v1::EndRecoveryRequest;
use drover_proto::v1::command::Kind;
use drover_state::State;

use super::{Clock, Reconciler};

/// How long to wait for hosts that joined after the backup, and are therefore unknown. They retry often in that time.
const UNKNOWN_HOSTS_WAIT: Duration = Duration::from_secs(15);

/// When this leader first saw the recovery: no host can report while there is no leader.
#[derive(Default)]
pub(super) struct Recovery(Option<Instant>);

impl Reconciler for Recovery {
    const NAME: &'static str = "recovery";
    const PERIOD: Duration = Duration::from_secs(1);
    const IN_RECOVERY: bool = true;

    fn begin(&mut self, _term: u64) {
        self.0 = None;
    }

    fn plan(&mut self, state: &State, now: Clock) -> Vec<Kind> {
        let Some(recovery) = state.recovery() else {
            self.0 = None;
            return Vec::new();
        };
        let waited = now
            .instant
            .saturating_duration_since(*self.0.get_or_insert(now.instant));
        if recovery.hosts.is_empty() && waited >= UNKNOWN_HOSTS_WAIT {
            vec![Kind::EndRecovery(EndRecoveryRequest::default())]
        } else {
            Vec::new()
        }
    }
}
