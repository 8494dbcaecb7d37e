//! Completes a change to a shorter lease once all longer leases have expired. A new leader restarts the wait on its
//! monotonic clock.

use std::time::{Duration, Instant};

use drover_proto::v1::EndLeaseChange;
use drover_proto::v1::command::Kind;
use drover_state::State;

use super::{Clock, Reconciler};

/// The id of the pending lease change, and when this leader started waiting for it.
#[derive(Default)]
pub(super) struct LeaseChanges(Option<(u64, Option<Instant>)>);

impl Reconciler for LeaseChanges {
    const NAME: &'static str = "lease_changes";
    const PERIOD: Duration = Duration::from_secs(1);

    fn begin(&mut self, _term: u64) {
        self.0 = None;
    }

    fn is_idle(&self, state: &State) -> bool {
        state.lease_change().is_none()
    }

    fn plan(&mut self, state: &State, now: Clock) -> Vec<Kind> {
        let Some(change) = state.lease_change() else {
            return Vec::new();
        };
        let Some((_, since)) = self.0.as_mut().filter(|(id, _)| *id == change.id) else {
            // Start the timer in the next run, because `now` was read before the state and may precede the lease change.
            self.0 = Some((change.id, None));
            return Vec::new();
        };
        let waited = now
            .instant
            .saturating_duration_since(*since.get_or_insert(now.instant));
        let has_expired = waited > Duration::from_millis(change.earlier_timeout_ms);
        Vec::from_iter(has_expired.then_some(Kind::EndLeaseChange(EndLeaseChange { id: change.id })))
    }
}

#[cfg(test)]
mod tests {
    use drover_proto::v1::UpdateSettingsRequest;

    use super::*;
    use crate::reconcile::tests_support::{apply, cluster, seconds_until_command};

    #[test]
    fn leader_change_restarts_the_wait_for_the_old_lease() {
        let (mut state, mut task) = (cluster(), LeaseChanges::default());
        for lease_ms in [Some(20_000), Some(4_000)] {
            apply(
                &mut state,
                Kind::UpdateSettings(UpdateSettingsRequest {
                    lease_ms,
                    ..Default::default()
                }),
            );
        }
        assert_eq!(seconds_until_command(&mut task, &state, 0..20), None);
        task.begin(2);
        assert_eq!(seconds_until_command(&mut task, &state, 20..99), Some(44));
    }
}
