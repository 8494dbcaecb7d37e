//! Invariants of random logs about Ceph. They are apart from `properties`, whose logs would rarely pass the gate.

use drover_proto::v1::CephGateStep::{Clear, Release, Take, Wait, Waive};
use drover_proto::v1::CephPhase::{Joining, Purging, Ready};
use drover_proto::v1::command::Kind;
use drover_proto::v1::{Command, DrainPhase};
use drover_state::{State, broken_references};
use proptest::prelude::*;

use crate::ceph;
use crate::ceph::support::*;
use crate::common::without_audit;
use crate::hosts::drains::{drain_host, ended, uncordon};
use crate::indexes::apply_checked;
use crate::operations::conflict_samples::message;

/// The command with which the host gets further through its maintenance.
fn next_step(state: &State, host: &str) -> Kind {
    let drain = drain_of(state, host);
    match (drain.phase(), state.ceph().has_permit(host)) {
        (DrainPhase::Moving, _) if drain.ceph_cleared => ended(host),
        (DrainPhase::Moving, false) => gate(state, host, Take),
        (DrainPhase::Moving | DrainPhase::Failed, true) => gate(state, host, Clear),
        (DrainPhase::Empty, _) => uncordon(host),
        (_, true) => gate(state, host, Release),
        _ => drain_host(host),
    }
}

fn command(state: &State, now_ms: u64, number: u32, choice: usize) -> Command {
    let name = format!("host{number}");
    let host = name.as_str();
    let kind = match choice {
        0..=5 => gate(state, host, [Wait, Wait, Take, Clear, Waive, Release][choice]),
        6 => return own_drain(host, now_ms),
        7 => Kind::DrainHost(message!(DrainHostRequest, name: host, ignore_ceph: true)),
        8 => Kind::AbortDrain(message!(AbortDrainRequest, name: host)),
        9 => Kind::RestoreHost(message!(RestoreHostRequest, name: host)),
        10 => Kind::EndDrain(message!(EndDrain, host: host, reason: message!(Reason, code: "host_down"))),
        11 => ended(host),
        12 => remove_host(host),
        13 => offer(host, &[]),
        14 => join(number, osd(number, Ready)),
        15 => join(number, monitor(number, Joining)),
        16 | 17 => remove_disk(number, |asked| asked.cancel = choice == 17),
        18 => note(state, FSID, |note| note.changed = vec![osd(number, Purging)]),
        19 => note(state, FSID, |note| {
            note.dropped = vec![osd(number, Ready), monitor(number, Ready)]
        }),
        20 => ceph::pools::remove(state.managed_pool_name().unwrap_or("ceph1")),
        21 => pool_created(),
        _ => next_step(state, host),
    };
    message!(Command, now_ms: now_ms, kind: kind)
}

fn check_invariants(before: &State, after: &State) {
    let ceph = after.ceph();
    let mut known = before.ceph().clone();
    known.revision = ceph.revision;
    assert_eq!(ceph.revision, before.ceph().revision + u64::from(known != *ceph));
    assert_eq!(ceph.identity.is_some(), ceph.managed().is_some());
    assert!(
        ceph.clusters
            .iter()
            .all(|cluster| cluster.managed || !cluster.pools.is_empty())
    );
    assert_eq!(broken_references(after), Vec::<String>::new());
    for host in after.hosts() {
        let name = &host.spec.as_ref().unwrap().name;
        let (drain, summary) = (drain_of(after, name), host.ceph.unwrap_or_default());
        let daemons = ceph.clusters.iter().flat_map(|cluster| &cluster.daemons);
        assert_eq!(
            (summary.osds + summary.monitors) as usize,
            daemons.filter(|daemon| daemon.host == *name).count()
        );
        assert_eq!(summary.has_permit, ceph.has_permit(name));
        if drain.ceph_cleared {
            assert!(summary.has_permit && !drain.ignore_ceph);
            assert!(matches!(drain.phase(), DrainPhase::Moving | DrainPhase::Empty));
        }
        assert!(drain.ceph_obstacle.is_none() || drain.phase() == DrainPhase::Moving);
        if drain.phase() == DrainPhase::Empty && drain_of(before, name).phase() != DrainPhase::Empty {
            assert!(drain.ceph_cleared || drain.ignore_ceph || !after.is_gated_by_ceph(name));
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 16, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn only_the_permits_holder_is_ever_cleared(
        is_managed in prop::bool::weighted(0.8),
        steps in prop::collection::vec((1..=3_u32, 0..50_usize), 1..60),
    ) {
        let mut state = if is_managed { managed().state } else { foreign().state };
        for (now_ms, (number, choice)) in (2_000..).zip(steps) {
            let before = state.clone();
            if apply_checked(&mut state, &command(&before, now_ms, number, choice)).error.is_some() {
                prop_assert_eq!(without_audit(&state), without_audit(&before), "a refusal changed the state");
            }
            check_invariants(&before, &state);
        }
    }
}
