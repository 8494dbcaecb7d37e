//! Tests the choice of a NAT network's gateway host, and the gateway's return after drains and failures.

use drover_proto::Code;
use drover_proto::v1::command::Kind;
use drover_proto::v1::{
    AbortDrainRequest, DrainHostRequest, EndDrain, RaiseFeatureLevel, RemoveHostRequest, RestoreHostRequest,
    SideEffectKind, UncordonHostRequest,
};
use drover_state::broken_references;
use drover_state::levels::{GATEWAY_CHOICE, level_of};

use crate::common::*;
use crate::hosts::unreachable::{HEARD, MISSING, note_unreachable};
use crate::networks::nat_options::{self, float, forward, gateway, host, nat, set};
use crate::side_effects::networks::effect;

/// A cluster in which nat0, whose gateway is host1, forwards tcp/8443 to the stopped VM `web`.
pub fn cluster() -> Cluster {
    let mut c = nat_options::cluster();
    c.ok(Kind::RaiseFeatureLevel(RaiseFeatureLevel {
        level: GATEWAY_CHOICE,
    }));
    c.ok(forward("nat0", false, 8443));
    c
}

fn choose(host: &str) -> Kind {
    set("nat0", |asked| asked.preferred_gateway_host = Some(host.into()))
}

pub fn drain(name: &str) -> Kind {
    Kind::DrainHost(DrainHostRequest {
        name: name.into(),
        ..Default::default()
    })
}

fn end_drain(host: &str) -> Kind {
    Kind::EndDrain(EndDrain {
        host: host.into(),
        ..Default::default()
    })
}

fn restore_host(name: &str) -> Kind {
    Kind::RestoreHost(RestoreHostRequest {
        name: name.into(),
        ..Default::default()
    })
}

/// Applies each command, and checks the gateway host of nat0 after it.
fn follow(c: &mut Cluster, steps: Vec<(Kind, &str)>) {
    for (step, expected) in steps {
        let shown = format!("{step:?}");
        c.ok(step);
        assert_eq!(gateway(c), expected, "after {shown}");
    }
}

fn warning(c: &Cluster, host: &str) -> String {
    c.state.host(host).unwrap().drain.clone().unwrap().gateway_warning
}

#[test]
fn chosen_host_becomes_the_gateway() {
    let mut c = cluster();
    assert_eq!(level_of(&choose("host3")), GATEWAY_CHOICE);
    let network = c.ok(choose("host3")).network.unwrap();
    assert_eq!(
        (network.gateway_host.as_str(), network.awaits_preferred_host),
        ("host3", false)
    );
    follow(&mut c, vec![(choose(""), "host3")]);
    let created = c.ok(nat(2, |network| network.preferred_gateway_host = "host2".into()));
    assert_eq!(created.network.unwrap().gateway_host, "host2");
}

#[test]
fn choice_rejects_unknown_and_incapable_hosts() {
    let mut c = cluster();
    c.ok(host("host3", |spec| spec.nat = "no uplink".into()));
    for (name, code) in [("host9", Code::HostNotFound), ("host3", Code::NetworkUnavailable)] {
        let fault = c.fault(choose(name));
        assert_eq!(
            (fault.code, fault.field.as_str()),
            (code, "preferred_gateway_host")
        );
    }
    let overlapping = nat(2, |network| {
        (network.subnet, network.preferred_gateway_host) = ("10.9.0.0/25".into(), "host1".into());
    });
    assert!(
        c.fault(overlapping)
            .message
            .contains("gateway of nat0, whose subnet overlaps")
    );
}

#[test]
fn drain_warns_about_forwards_and_restore_brings_the_gateway_back() {
    let mut c = cluster();
    follow(
        &mut c,
        vec![(drain("host1"), "host3"), (end_drain("host1"), "host3")],
    );
    let words = "the port forwards of nat0 have left host1";
    assert!(
        c.state
            .events_after(0, usize::MAX)
            .any(|event| event.message.contains(words))
    );
    assert_eq!(
        warning(&c, "host1"),
        "",
        "the drain's side effects name the forward"
    );
    follow(
        &mut c,
        vec![
            (host_down("host1"), "host3"),
            (host_up("host1", "boot-1"), "host3"),
            (restore_host("host1"), "host1"),
            (host_down("host1"), "host3"),
            (host_up("host1", "boot-1"), "host3"),
        ],
    );
}

#[test]
fn gateway_stays_on_a_host_whose_vms_are_still_returning() {
    let mut c = cluster();
    c.ok(create("vm1"));
    c.run("vm1", "host1");
    c.ok(drain("host1"));
    let id = c.copying("vm1", "host2");
    c.ok(commit(&id, "host2", "vm1", c.epoch("vm1") + 1));
    c.ok(finish(&id, 1));
    c.ok(end_drain("host1"));
    follow(
        &mut c,
        vec![(restore_host("host1"), "host1"), (host("host3", |_| ()), "host1")],
    );
    assert!(c.state.host("host1").unwrap().drain.is_some());
}

#[test]
fn gateway_returns_to_the_first_of_two_drained_hosts() {
    let mut c = cluster();
    c.ok(float("nat0", "192.0.2.50"));
    let name = || "host1".to_owned();
    let abort = Kind::AbortDrain(AbortDrainRequest {
        name: name(),
        ..Default::default()
    });
    let uncordon = Kind::UncordonHost(UncordonHostRequest {
        name: name(),
        ..Default::default()
    });
    follow(
        &mut c,
        vec![
            (drain("host1"), "host3"),
            (abort, "host3"),
            (drain("host3"), "host2"),
            (end_drain("host3"), "host2"),
        ],
    );
    assert_eq!(warning(&c, "host3"), "");
    follow(
        &mut c,
        vec![(restore_host("host3"), "host2"), (uncordon, "host1")],
    );
}

#[test]
fn drain_plan_names_the_gateways_that_cannot_leave() {
    let stranded = |c: &Cluster| {
        let request = DrainHostRequest {
            name: "host1".into(),
            ..Default::default()
        };
        let plan = drover_state::drain::plan_as(&c.state, "host1", false).unwrap();
        let mut effects = drover_state::drain_side_effects(&c.state, &request, &plan);
        effects.retain(|effect| effect.message.contains("NAT and port forwards stop"));
        Vec::from_iter(effects.into_iter().flat_map(|effect| effect.subjects))
    };
    let mut c = cluster();
    assert!(!stranded(&c).contains(&"network/nat0".to_owned()));
    for name in ["host2", "host3"] {
        c.ok(host(name, |spec| spec.nat = "no uplink".into()));
    }
    assert!(stranded(&c).contains(&"network/nat0".to_owned()));
}

#[test]
fn drain_warns_about_a_gateway_that_cannot_leave() {
    let mut c = cluster();
    for name in ["host2", "host3"] {
        c.ok(host(name, |spec| spec.nat = "no uplink".into()));
    }
    follow(
        &mut c,
        vec![(drain("host1"), "host1"), (end_drain("host1"), "host1")],
    );
    assert!(warning(&c, "host1").starts_with("no other host can be the NAT gateway of nat0, nat1"));
    follow(&mut c, vec![(host("host2", |_| ()), "host2")]);
    let later = warning(&c, "host1");
    assert!(
        later.starts_with("the port forwards of nat0 have left host1"),
        "{later}"
    );
    assert!(!later.contains("no other host"), "{later}");
}

#[test]
fn gateway_returns_to_a_failing_chosen_host_only_once() {
    let mut c = cluster();
    follow(
        &mut c,
        vec![
            (choose("host1"), "host1"),
            (host_down("host1"), "host3"),
            (host_up("host1", "boot-1"), "host1"),
            (host_down("host1"), "host3"),
            (host_up("host1", "boot-1"), "host3"),
            (restore_host("host1"), "host1"),
            (note_unreachable("host1", MISSING), "host3"),
            (note_unreachable("host1", None), "host3"),
            (choose("host1"), "host1"),
        ],
    );
}

#[test]
fn choice_waits_for_a_gateway_that_cannot_release_its_address() {
    let mut c = cluster();
    follow(
        &mut c,
        vec![
            (note_unreachable("host1", HEARD), "host1"),
            (choose("host2"), "host1"),
            (note_unreachable("host1", None), "host2"),
        ],
    );
}

#[test]
fn removed_host_is_forgotten_as_a_gateway() {
    let mut c = cluster();
    for step in [
        choose("host1"),
        drain("host1"),
        end_drain("host1"),
        host_down("host1"),
    ] {
        c.ok(step);
    }
    let removed = c.ok(Kind::RemoveHost(RemoveHostRequest {
        name: "host1".into(),
        ..Default::default()
    }));
    assert!(effect(&removed, SideEffectKind::GatewayMoved).contains("nat0 (on host3 instead of host1)"));
    assert_eq!(broken_references(&c.state), [""; 0]);
}

#[test]
fn gateway_does_not_return_below_feature_level_4() {
    let steps = [drain("host1"), end_drain("host1"), restore_host("host1")];
    follow(
        &mut nat_options::cluster(),
        steps.map(|step| (step, "host3")).into(),
    );
}
