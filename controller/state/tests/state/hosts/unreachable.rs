//! Tests hosts that the leader cannot reach but cannot declare down.

use drover_proto::v1::command::Kind;
use drover_proto::v1::{
    AdvanceShutdown, ConfirmHostOffRequest, CreateVm, DrainHostRequest, EndSwitchOff, ExpireRuns,
    FenceHostRequest, Host, HostState, NoteUnreachable, OrderSwitchOff, PlacementRule, PlacementRuleKind,
    RaiseFeatureLevel, RunId, SetHostBmcRequest, ShutdownClusterRequest, VmPower, VmState,
};
use drover_proto::{ApiError, Code};
use drover_state::fencing::{PowerCut, power_cut};
use drover_state::levels::{WITNESS_CHOICE, WITNESSES};
use drover_state::placement::{Purpose, select_host};
use drover_state::{check_takeover, cluster_shutdown, needs_failover, power, power_orders};

use crate::common::*;

pub const HEARD: Option<Code> = Some(Code::HeardByWitnesses);
pub const MISSING: Option<Code> = Some(Code::WitnessesMissing);

pub fn note_unreachable(host: &str, why: Option<Code>) -> Kind {
    Kind::NoteUnreachable(NoteUnreachable {
        host: host.into(),
        reason: why.map(|code| ApiError::new(code, "for the test").into()),
    })
}

pub fn fence(host: &str) -> Kind {
    Kind::FenceHost(FenceHostRequest {
        name: host.into(),
        ..FenceHostRequest::default()
    })
}

fn confirm_off(host: &str) -> Kind {
    Kind::ConfirmHostOff(ConfirmHostOffRequest {
        name: host.into(),
        ..ConfirmHostOffRequest::default()
    })
}

/// A cluster in which the highly available vm1 runs on host1.
fn running() -> Cluster {
    let mut c = Cluster::new();
    c.ok(Kind::RaiseFeatureLevel(RaiseFeatureLevel { level: WITNESSES }));
    c.ok(highly_available(create("vm1")));
    c.run("vm1", "host1");
    c
}

fn with_host1(why: Option<Code>) -> Cluster {
    let mut c = running();
    c.ok(note_unreachable("host1", why));
    c
}

fn with_bmc(why: Option<Code>) -> Cluster {
    let mut c = running();
    c.ok(Kind::SetHostBmc(SetHostBmcRequest {
        name: "host1".into(),
        url: "http://bmc1".into(),
        ..SetHostBmcRequest::default()
    }));
    c.ok(note_unreachable("host1", why));
    c
}

fn host1(c: &Cluster) -> &Host {
    c.state.host("host1").unwrap()
}

fn order(since_ms: u64) -> Kind {
    Kind::OrderSwitchOff(OrderSwitchOff {
        host: "host1".into(),
        since_ms,
        found_off: false,
    })
}

fn end_switch_off(since_ms: u64, failure: Option<Code>) -> Kind {
    Kind::EndSwitchOff(EndSwitchOff {
        host: "host1".into(),
        since_ms,
        reason: failure.map(|code| ApiError::new(code, "for the test").into()),
    })
}

#[test]
fn reachability_events_are_emitted_only_for_changes_of_an_up_host() {
    let mut c = running();
    let events = c.events_of(note_unreachable("host1", HEARD));
    assert!(
        matches!(&events[..], [only] if only.starts_with("host.unreachable: ")),
        "{events:?}"
    );
    assert!(c.events_of(note_unreachable("host1", HEARD)).is_empty());
    let events = c.events_of(note_unreachable("host1", None));
    assert_eq!(events, ["host.reachable: host1 is reachable again"]);
    c.ok(host_down("host1"));
    assert!(c.events_of(note_unreachable("host1", HEARD)).is_empty());
    assert_eq!(host1(&c).unreachable, None);
}

#[test]
fn vm_stop_on_unreachable_host_stays_pending_with_hint() {
    for (why, remedy) in [
        (HEARD, "ctl host fence host1"),
        (MISSING, "ctl host confirm-off host1"),
    ] {
        let mut c = with_host1(why);
        assert!(!needs_failover(&c.state, c.vm("vm1")));
        c.ok(stop("vm1"));
        assert_eq!(c.vm("vm1").state(), VmState::Stopping);
        assert_eq!(power(&c.state, c.vm("vm1"), c.now_ms), VmPower::On);
        let shown = c.state.unreachable_reason(c.vm("vm1")).unwrap();
        assert!(shown.message.contains(remedy), "{shown:?}");
    }
}

#[test]
fn an_unreachable_host_gets_no_work() {
    let mut c = with_host1(HEARD);
    c.ok(create("vm2"));
    c.run("vm2", "host2");
    c.ok(create("vm3"));
    let drain = Kind::DrainHost(DrainHostRequest {
        name: "host1".into(),
        ..DrainHostRequest::default()
    });
    let work = [
        place("vm3", "host1", 0),
        plan("vm2", "host1"),
        plan("vm1", "host3"),
        take("vm1", "first"),
        drain,
    ];
    for kind in work {
        assert_eq!(c.refused(kind.clone()), Code::HeardByWitnesses, "{kind:?}");
    }
    c.ok(note_unreachable("host3", MISSING));
    assert_eq!(
        select_host(&c.state, &vm_spec("vm3"), Purpose::Start).unwrap(),
        "host2"
    );
}

#[test]
fn a_cluster_shutdown_does_not_wait_for_an_unreachable_host() {
    let mut c = with_host1(HEARD);
    c.ok(Kind::ShutdownCluster(ShutdownClusterRequest::default()));
    let progress = cluster_shutdown::progress(&c.state).unwrap();
    assert_eq!((progress.vms_running, progress.vms_unreachable), (0, 1));
    let events = c.events_of(Kind::AdvanceShutdown(AdvanceShutdown::default()));
    let expected = "cluster.stopped: VMs that may still run on unreachable or lost hosts: 1;";
    assert!(
        matches!(&events[..], [only] if only.starts_with(expected)),
        "{events:?}"
    );
}

#[test]
fn fencing_lasts_until_the_host_is_down_or_reachable_again() {
    assert_eq!(running().refused(fence("host1")), Code::HostUp);
    for end in [
        host_down("host1"),
        host_up("host1", ""),
        note_unreachable("host1", None),
    ] {
        let mut c = with_host1(HEARD);
        c.ok(fence("host1"));
        let fenced_ms = c.now_ms;
        c.ok(note_unreachable("host1", MISSING));
        c.ok(Kind::RegisterHost(host_spec("host1")));
        c.ok(fence("host1"));
        assert_eq!(
            (host1(&c).fenced_ms, c.vm("vm1").state()),
            (fenced_ms, VmState::Running)
        );
        c.ok(end);
        assert_eq!((host1(&c).fenced_ms, &host1(&c).unreachable), (0, &None));
    }
}

#[test]
fn confirm_off_is_rejected_while_witnesses_can_reach_host() {
    let fault = with_host1(HEARD).fault(confirm_off("host1"));
    assert_eq!(fault.code, Code::HeardByWitnesses);
    assert!(fault.message.contains("ctl host fence host1"), "{fault}");
}

#[test]
fn two_of_three_hosts_can_be_confirmed_off_without_witnesses() {
    let mut c = with_bmc(MISSING);
    let since_ms = c.now_ms;
    c.ok(note_unreachable("host2", MISSING));
    assert_eq!(c.refused(order(since_ms)), Code::BmcFailed);
    for host in ["host1", "host2"] {
        c.ok(confirm_off(host));
        assert!(!c.state.host_is_up(host));
    }
    c.run("vm1", "host3");
}

#[test]
fn a_rebooted_host_without_witnesses_registers_after_it_is_confirmed_off() {
    let mut c = with_host1(MISSING);
    let fault = check_takeover(&c.state, "host1", "another-boot", "").unwrap_err();
    assert!(fault.message.contains("ctl host confirm-off host1"), "{fault}");
    c.ok(confirm_off("host1"));
    c.ok(host_up("host1", "another-boot"));
    assert!(host1(&c).is_reachable());
}

#[test]
fn unreachable_host_is_powered_off_only_if_witnesses_are_missing() {
    assert_eq!(power_orders(&with_bmc(HEARD).state), []);
    for why in [HEARD, None] {
        let mut c = with_bmc(MISSING);
        let since_ms = c.now_ms;
        assert_eq!(power_cut(&c.state, "host1", since_ms).unwrap(), PowerCut::Delayed);
        c.ok(note_unreachable("host1", why));
        assert_eq!(c.refused(order(since_ms)), Code::HostUp);
        assert_eq!(power_orders(&c.state), []);
    }
}

#[test]
fn power_cut_is_immediate_only_after_the_leases_have_expired() {
    let mut c = with_bmc(None);
    c.ok(create_volume("db", "", 1 << 20));
    c.ok(highly_available(create_with_disks("vm2", &["db"])));
    c.run("vm2", "host1");
    c.ok(note_unreachable("host1", MISSING));
    let since_ms = c.now_ms;
    assert_eq!(power_cut(&c.state, "host1", since_ms).unwrap(), PowerCut::Delayed);
    c.ok(host_down("host1"));
    assert_eq!(power_cut(&c.state, "host1", since_ms).unwrap(), PowerCut::Prompt);
}

#[test]
fn an_unreachable_host_is_down_once_its_bmc_reports_off() {
    let mut c = with_bmc(MISSING);
    let since_ms = c.now_ms;
    c.ok(order(since_ms));
    assert_eq!(c.refused(note_unreachable("host1", None)), Code::HostDown);
    c.ok(end_switch_off(since_ms, None));
    assert_eq!(host1(&c).state(), HostState::Down);
    assert!(needs_failover(&c.state, c.vm("vm1")));
}

#[test]
fn failed_power_cut_does_not_mark_vm_stopped() {
    let mut c = with_bmc(MISSING);
    let since_ms = c.now_ms;
    c.ok(stop("vm1"));
    c.ok(end_switch_off(since_ms, Some(Code::BmcFailed)));
    assert_eq!(
        (host1(&c).state(), c.vm("vm1").state()),
        (HostState::Up, VmState::Stopping)
    );
}

pub fn expire(host: &str, vm: &str, epoch: u64) -> Kind {
    Kind::ExpireRuns(ExpireRuns {
        host: host.into(),
        runs: vec![RunId { vm: vm.into(), epoch }],
    })
}

#[test]
fn an_expired_run_ends_only_if_it_is_stopping_or_another_host_can_replace_it() {
    let heard = || note_unreachable("host1", HEARD);
    for (before, epoch, expected) in [
        (vec![heard()], 1, VmState::Pending),
        (vec![heard(), stop("vm1")], 1, VmState::Stopped),
        (vec![heard()], 0, VmState::Running),
        (vec![], 1, VmState::Running),
        (vec![plan("vm1", "host2"), heard()], 1, VmState::Running),
        (
            vec![heard(), host_down("host2"), host_down("host3")],
            1,
            VmState::Running,
        ),
    ] {
        let mut c = running();
        c.ok(Kind::RaiseFeatureLevel(RaiseFeatureLevel {
            level: WITNESS_CHOICE,
        }));
        for kind in before.iter().cloned().chain([expire("host1", "vm1", epoch)]) {
            c.ok(kind);
        }
        assert_eq!(c.vm("vm1").state(), expected, "{before:?}");
    }
}

#[test]
fn the_next_expired_run_ends_only_after_the_previous_vm_was_placed() {
    let mut c = running();
    c.ok(Kind::RaiseFeatureLevel(RaiseFeatureLevel {
        level: WITNESS_CHOICE,
    }));
    c.ok(highly_available(create("vm2")));
    c.run("vm2", "host1");
    c.ok(note_unreachable("host1", HEARD));
    for (before, expected) in [
        (expire("host1", "vm1", 1), VmState::Running),
        (place("vm1", "host2", 1), VmState::Pending),
    ] {
        c.ok(before);
        c.ok(expire("host1", "vm2", 1));
        assert_eq!(c.vm("vm2").state(), expected);
    }
}

#[test]
fn an_affinity_group_fails_over_only_if_all_its_runs_have_expired_and_fit_one_host() {
    for (expired, pin, expected) in [
        (&["vm2", "vm3"][..], "", VmState::Pending),
        (&["vm2"], "", VmState::Running),
        (&["vm2", "vm3"], "host1", VmState::Running),
    ] {
        let mut c = running();
        c.ok(Kind::RaiseFeatureLevel(RaiseFeatureLevel {
            level: WITNESS_CHOICE,
        }));
        for (name, host) in [("vm2", ""), ("vm3", pin)] {
            let mut spec = vm_spec(name);
            spec.host = host.into();
            spec.rules.push(PlacementRule {
                kind: PlacementRuleKind::Affinity.into(),
                name: "app".into(),
                preferred: false,
            });
            c.ok(highly_available(Kind::CreateVm(CreateVm {
                spec: Some(spec),
                start: true,
            })));
            c.run(name, "host1");
        }
        c.ok(note_unreachable("host1", HEARD));
        let runs = expired.iter().map(|vm| RunId {
            vm: (*vm).into(),
            epoch: 1,
        });
        c.ok(Kind::ExpireRuns(ExpireRuns {
            host: "host1".into(),
            runs: runs.collect(),
        }));
        let states = ["vm1", "vm2", "vm3"].map(|vm| c.vm(vm).state());
        assert_eq!(
            states,
            [VmState::Running, expected, expected],
            "{expired:?}, {pin:?}"
        );
        if expected == VmState::Pending {
            c.ok(place("vm2", "host2", 1));
            c.ok(place("vm3", "host2", 1));
        }
    }
}

#[test]
fn an_expired_run_that_relies_on_a_bmc_stays_even_if_it_has_never_reported() {
    let mut c = with_bmc(None);
    c.ok(create_volume("db", "", 1 << 20));
    c.ok(highly_available(create_with_disks("vm2", &["db"])));
    c.ok(place("vm2", "host1", 0));
    c.ok(Kind::RaiseFeatureLevel(RaiseFeatureLevel {
        level: WITNESS_CHOICE,
    }));
    c.ok(note_unreachable("host1", HEARD));
    for (vm, expected) in [("vm2", VmState::Starting), ("vm1", VmState::Pending)] {
        c.ok(expire("host1", vm, 1));
        assert_eq!(c.vm(vm).state(), expected);
    }
}
