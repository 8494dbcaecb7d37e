//! Ends the quarantine of a host after an hour without a failure. Administrators can do so earlier: `ctl host release`.
//!
//! A quarantine also ends when no other host is usable any more.

use std::time::Duration;

use drover_proto::v1::ReleaseHostRequest;
use drover_proto::v1::command::Kind;
use drover_state::State;
use drover_state::limits::LOSSES_WITHIN_MS;

use super::{Clock, Reconciler};

pub(super) struct Quarantine;

impl Reconciler for Quarantine {
    const NAME: &'static str = "quarantine";
    const PERIOD: Duration = Duration::from_secs(60);

    fn plan(&mut self, state: &State, now: Clock) -> Vec<Kind> {
        // Do not end a quarantine early during a grace period, because the other hosts are expected to return.
        let is_needed = !state.has_usable_host() && state.grace_period().is_none();
        let hosts = state.hosts().filter(|host| {
            let since_ms = host.quarantined_ms;
            since_ms != 0
                && host.is_reachable()
                && (is_needed && host.cordon.is_none()
                    || now.unix_ms.saturating_sub(since_ms) >= LOSSES_WITHIN_MS)
        });
        let release = |name: &String| {
            Kind::ReleaseHost(ReleaseHostRequest {
                name: name.clone(),
                ..ReleaseHostRequest::default()
            })
        };
        hosts
            .filter_map(|host| host.spec.as_ref())
            .map(|spec| release(&spec.name))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use drover_proto::v1::{HostDown, HostUp, RaiseFeatureLevel};
    use drover_state::levels::FEATURE_LEVEL;

    use super::*;
    use crate::reconcile::tests_support::{apply, cluster, now};

    #[test]
    fn quarantine_ends_after_an_hour_without_failures() {
        let mut state = cluster();
        let level = FEATURE_LEVEL;
        apply(&mut state, Kind::RaiseFeatureLevel(RaiseFeatureLevel { level }));
        let at = |unix_ms| Clock { unix_ms, ..now() };
        let is_quarantined = |state: &State| state.host("host1").unwrap().quarantined_ms != 0;
        for round in 0..3 {
            assert!(!is_quarantined(&state), "after {round} losses");
            let host = "host1".to_owned();
            apply_at(&mut state, 1_000, Kind::HostDown(HostDown { host }));
            let up = HostUp {
                host: "host1".into(),
                ..HostUp::default()
            };
            apply_at(&mut state, 2_000, Kind::HostUp(up));
        }
        assert!(is_quarantined(&state));
        assert!(
            Quarantine
                .plan(&state, at(2_000 + LOSSES_WITHIN_MS - 1))
                .is_empty()
        );
        let commands = Quarantine.plan(&state, at(2_000 + LOSSES_WITHIN_MS));
        assert_eq!(commands.len(), 1);
        apply(&mut state, commands[0].clone());
        assert!(!is_quarantined(&state));
    }

    #[test]
    fn a_quarantine_ends_when_no_other_host_is_usable() {
        let mut state = cluster();
        let level = FEATURE_LEVEL;
        apply(&mut state, Kind::RaiseFeatureLevel(RaiseFeatureLevel { level }));
        let down = |host: &str| Kind::HostDown(HostDown { host: host.into() });
        for _ in 0..3 {
            apply_at(&mut state, 1, down("host1"));
            let up = HostUp {
                host: "host1".into(),
                ..HostUp::default()
            };
            apply_at(&mut state, 1, Kind::HostUp(up));
        }
        apply(&mut state, down("host2"));
        assert!(Quarantine.plan(&state, now()).is_empty());
        apply(&mut state, down("host3"));
        let commands = Quarantine.plan(&state, now());
        apply(&mut state, commands[0].clone());
        assert!(state.has_usable_host());
    }

    fn apply_at(state: &mut State, now_ms: u64, kind: Kind) {
        let command = drover_proto::v1::Command {
            now_ms,
            kind: Some(kind),
            ..Default::default()
        };
        drover_state::into_result(drover_state::apply(state, &command).0).unwrap();
    }
}
