//! Tests NAT networks: their defaults, and the selection of their gateway host.

use crate::common::*;
use crate::hosts::unreachable::{HEARD, MISSING, note_unreachable};
use drover_proto::v1::command::Kind;
use drover_proto::v1::{CreateNetwork, DrainHostRequest, Network, NetworkKind, RaiseFeatureLevel};
use drover_proto::{ApiError, Code};
use drover_state::levels::{NETWORKS, WITNESSES};
use drover_state::{State, desired};

fn nat(name: &str, change: fn(&mut Network)) -> Kind {
    let mut network = Network {
        name: name.into(),
        nat: true,
        ..Network::default()
    };
    change(&mut network);
    Kind::CreateNetwork(CreateNetwork {
        network: Some(network),
    })
}

fn host(name: &str, nat: bool) -> Kind {
    let mut spec = host_spec(name);
    spec.nat = if nat { "ok" } else { "no" }.into();
    spec.name_servers = vec!["10.0.0.53".into()];
    Kind::RegisterHost(spec)
}

/// Three hosts, of which host1 cannot be a gateway host.
fn cluster() -> Cluster {
    let mut c = Cluster::new();
    c.ok(Kind::RaiseFeatureLevel(RaiseFeatureLevel { level: NETWORKS }));
    for (name, nat) in [("host1", false), ("host2", true), ("host3", true)] {
        c.ok(host(name, nat));
    }
    c
}

fn gateway(c: &Cluster, name: &str) -> String {
    c.state.network(name).unwrap().gateway_host.clone()
}

#[test]
fn nat_network_gets_default_vni_subnet_and_gateway_dns_servers() {
    let mut c = cluster();
    c.ok(nat("nat0", |_| ()));
    c.ok(nat("nat1", |_| ()));
    let [first, second] = ["nat0", "nat1"].map(|name| c.state.network(name).unwrap().clone());
    assert_ne!(first.vni, second.vni);
    assert_ne!(first.subnet, second.subnet);
    assert!(
        first.subnet.starts_with("10.") && first.subnet.ends_with(".0/24"),
        "{first:?}"
    );
    assert!(
        first.gateway.ends_with(".0.1") || first.gateway.ends_with(".1"),
        "{first:?}"
    );
    assert_ne!(first.gateway_host, second.gateway_host, "they share the work");
    c.ok(create_with_nics("vm1", &["nat0"]));
    c.run("vm1", "host1");
    let there = desired(&c.state, "host1");
    assert_eq!(there.vms[0].networks[0].dns, ["10.0.0.53"]);
    assert!(there.gateways.is_empty());
    let tunnel = |name: &str| c.state.host(name).unwrap().spec.clone().unwrap().vxlan;
    assert_eq!(there.peers[0].addresses, [tunnel(&first.gateway_host)]);
    let outside = desired(&c.state, &first.gateway_host);
    assert_eq!(outside.gateways[0].name, "nat0");
    assert_eq!(outside.peers[0].addresses, [tunnel("host1")]);
    assert!(
        desired(&c.state, &second.gateway_host).gateways.is_empty(),
        "nobody is in nat1"
    );
    assert_eq!(State::decode(&c.state.encode()).unwrap(), c.state);
}

#[test]
fn gateway_host_changes_only_when_it_is_lost_or_drained() {
    let mut c = cluster();
    c.ok(nat("nat0", |_| ()));
    assert_eq!(gateway(&c, "nat0"), "host2");
    c.ok(host_down("host2"));
    assert_eq!(gateway(&c, "nat0"), "host3");
    c.ok(host_up("host2", "boot-1"));
    assert_eq!(gateway(&c, "nat0"), "host3", "connections go by it");
    c.ok(Kind::DrainHost(DrainHostRequest {
        name: "host3".into(),
        ..DrainHostRequest::default()
    }));
    assert_eq!(gateway(&c, "nat0"), "host2");
    c.ok(host_down("host2"));
    assert_eq!(
        gateway(&c, "nat0"),
        "host3",
        "better one that is emptied than none"
    );
    c.ok(host_down("host3"));
    assert_eq!(gateway(&c, "nat0"), "");
    c.ok(host("host1", true));
    assert_eq!(gateway(&c, "nat0"), "host1");
}

#[test]
fn unreachable_but_live_host_keeps_gateways_and_gets_no_new_ones() {
    let mut c = cluster();
    c.ok(Kind::RaiseFeatureLevel(RaiseFeatureLevel { level: WITNESSES }));
    c.ok(nat("nat0", |_| ()));
    for (step, expected, why) in [
        (note_unreachable("host2", HEARD), "host2", "it still forwards"),
        (note_unreachable("host2", MISSING), "host3", "it may be dead"),
        (
            note_unreachable("host3", MISSING),
            "host3",
            "no other host is better",
        ),
        (host_down("host3"), "", "host2 would not learn of it"),
        (
            note_unreachable("host2", HEARD),
            "",
            "nor while witnesses hear it",
        ),
        (note_unreachable("host2", None), "host2", "it is back"),
    ] {
        c.ok(step);
        assert_eq!(gateway(&c, "nat0"), expected, "{why}");
    }
}

#[test]
fn bridged_network_gets_a_gateway_host_that_has_the_bridge() {
    let mut c = cluster();
    let mut spec = host_spec("host4");
    (spec.nat, spec.networks) = ("ok".into(), vec!["own".into()]);
    c.ok(Kind::RegisterHost(spec));
    c.ok(nat("own", |n| n.set_kind(NetworkKind::Bridge)));
    assert_eq!(gateway(&c, "own"), "host4");
    assert_eq!(c.state.network("own").unwrap().vni, 0);
    c.ok(host_down("host4"));
    assert_eq!(gateway(&c, "own"), "", "no other host has the bridge");
}

#[test]
fn nat_is_refused_in_a_vlan() {
    let mut c = cluster();
    let vlan = nat("n", |n| (n.trunk, n.vlan) = ("lan".into(), 20));
    let ApiError { code, field, .. } = c.apply(vlan).unwrap_err();
    assert_eq!((code, field.as_str()), (Code::InvalidArgument, "network.nat"));
}

#[test]
fn guest_uses_dhcp_in_the_nat_network_of_its_default_route() {
    let mut c = cluster();
    c.ok(nat("nat0", |_| {}));
    c.ok(nat("nat1", |_| {}));
    let told = |c: &mut Cluster, vm: &str| {
        let Kind::CreateVm(mut create) = create_with_nics(vm, &["nat0", "nat1"]) else {
            unreachable!()
        };
        create.spec.as_mut().unwrap().cloud_init = Some(Default::default());
        c.ok(Kind::CreateVm(create));
        c.run(vm, "host2");
        let config = c.vm(vm).seed.clone().unwrap().network_config;
        ["dhcp4: true", "routes:", "    addresses:"].map(|key| config.matches(key).count())
    };
    assert_eq!(told(&mut c, "vm1"), [0, 1, 2], "as released controllers have it");
    let level = drover_state::levels::NAT_DEFAULTS;
    c.ok(Kind::RaiseFeatureLevel(RaiseFeatureLevel { level }));
    assert_eq!(told(&mut c, "vm2"), [1, 0, 1]);
}
