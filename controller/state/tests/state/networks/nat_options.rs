//! Tests port forwards, floating addresses, isolation and names of NAT networks.

use drover_proto::Code;
use drover_proto::v1::command::Kind;
use drover_proto::v1::{
    AddPortForwardRequest, AdoptHost, CephPhase, CreateNetwork, DetachNic, HostSpec, Network,
    NoteControllers, PortForward, RaiseFeatureLevel, RemovePortForwardRequest, RenameVmRequest,
    SetNetworkRequest,
};
use drover_state::desired;
use drover_state::levels::{NETWORK_OPTIONS, level_of};

use crate::ceph::support::{join, osd};
use crate::common::*;
use crate::networks::nic_options::{list, set_nic};
use crate::recovery::restore::{confirm_restore, formed, pieces, says};

pub fn host(name: &str, change: impl FnOnce(&mut HostSpec)) -> Kind {
    let mut spec = HostSpec {
        nat: "ok".into(),
        name_servers: vec!["10.0.0.53".into()],
        supports_network_options: true,
        supports_cloud_init: true,
        ..host_spec(name)
    };
    change(&mut spec);
    Kind::RegisterHost(spec)
}

fn old_host(name: &str) -> Kind {
    host(name, |spec| spec.supports_network_options = false)
}

pub fn nat(number: u8, change: impl FnOnce(&mut Network)) -> Kind {
    let mut network = Network {
        name: format!("nat{number}"),
        subnet: format!("10.9.{number}.0/24"),
        nat: true,
        ..Network::default()
    };
    change(&mut network);
    Kind::CreateNetwork(CreateNetwork {
        network: Some(network),
    })
}

pub fn set(name: &str, change: impl FnOnce(&mut SetNetworkRequest)) -> Kind {
    let mut asked = SetNetworkRequest {
        name: name.into(),
        ..SetNetworkRequest::default()
    };
    change(&mut asked);
    Kind::SetNetwork(asked)
}

pub fn float(name: &str, address: &str) -> Kind {
    set(name, |asked| asked.floating_address = Some(address.into()))
}

pub fn forward(network: &str, udp: bool, port: u32) -> Kind {
    let forward = Some(PortForward {
        udp,
        port,
        vm: "web".into(),
        vm_port: 443,
        ..PortForward::default()
    });
    Kind::AddPortForward(AddPortForwardRequest {
        network: network.into(),
        forward,
        ..Default::default()
    })
}

/// A cluster in which the stopped VM `web` is in nat0, whose gateway is host1, and in nat1, whose gateway is host2.
pub fn cluster() -> Cluster {
    let mut c = Cluster::new();
    c.ok(Kind::RaiseFeatureLevel(RaiseFeatureLevel {
        level: NETWORK_OPTIONS,
    }));
    for name in ["host1", "host2", "host3"] {
        c.ok(host(name, |_| ()));
    }
    c.ok(nat(0, |_| ()));
    c.ok(nat(1, |_| ()));
    c.ok(create_with_nics("web", &["nat0", "nat1"]));
    c.ok(stop("web"));
    c
}

pub fn gateway(c: &Cluster) -> &str {
    &c.state.network("nat0").unwrap().gateway_host
}

/// The network nat0 in the desired state of its gateway host.
fn served(c: &Cluster) -> Network {
    desired(&c.state, gateway(c)).gateways.remove(0)
}

#[test]
fn port_forward_and_dns_name_follow_the_vm_and_are_deleted_with_it() {
    let mut c = cluster();
    c.ok(create_with_nics("db", &["nat0"]));
    c.ok(forward("nat0", false, 8443));
    assert_eq!(served(&c).forwards[0].vm_address, "10.9.0.2");
    c.ok(Kind::RenameVm(RenameVmRequest {
        name: "web".into(),
        new_name: "www".into(),
        ..Default::default()
    }));
    c.ok(set_nic("www", |asked| {
        (asked.nic, asked.ip) = ("nat0".into(), Some("10.9.0.9".into()))
    }));
    assert_eq!(served(&c).forwards[0].vm_address, "10.9.0.9");
    let peers = desired(&c.state, "host1").peers;
    let names = peers.iter().find(|entry| !entry.names.is_empty()).unwrap();
    assert_eq!(names.names, ["db", "www"]);
    assert_eq!(names.addresses, ["10.9.0.3", "10.9.0.9"]);
    c.ok(Kind::DetachNic(DetachNic {
        vm: "www".into(),
        nic: "nat0".into(),
    }));
    assert_eq!(served(&c).forwards[0].vm_address, "");
    c.ok(delete("www"));
    assert!(served(&c).forwards.is_empty());
}

#[test]
fn port_forward_rejects_reserved_and_used_ports() {
    let mut c = cluster();
    c.ok(host("host3", |spec| spec.agent_addr = "127.0.0.1:9101".into()));
    c.ok(forward("nat0", false, 80));
    c.ok(forward("nat0", true, 80));
    c.ok(forward("nat1", false, 81));
    for (udp, port, words) in [
        (false, 0, "between 1 and 65535"),
        (true, 65_536, "between 1 and 65535"),
        (false, 22, "SSH"),
        (false, 7443, "controllers"),
        (false, 9101, "agents"),
        (false, 40_000, "migrations"),
        (true, 4789, "VXLAN"),
        (false, 80, "already forwards"),
        (false, 81, "network nat1"),
    ] {
        let fault = c.fault(forward("nat0", udp, port));
        assert!(
            fault.message.contains(words) && fault.field == "forward.port",
            "{fault}"
        );
    }
    assert_eq!(c.refused(nat(2, |new| new.port = 80)), Code::AddressInUse);
    c.ok(host("host1", |spec| spec.agent_addr = "127.0.0.1:80".into()));
    assert_eq!(gateway(&c), "host3");
}

#[test]
fn floating_address_allows_forwarding_reserved_host_port() {
    let mut c = cluster();
    c.ok(float("nat0", "10.0.0.2"));
    c.ok(forward("nat0", false, 22));
    assert_eq!(c.refused(float("nat0", "")), Code::AddressInUse);
    let remove = Kind::RemovePortForward(RemovePortForwardRequest {
        network: "nat0".into(),
        port: 22,
        ..Default::default()
    });
    c.ok(remove.clone());
    assert_eq!(c.fault(remove).field, "port");
    c.ok(float("nat0", ""));
}

#[test]
fn floating_address_must_be_valid_and_unique() {
    let mut c = cluster();
    c.ok(float("nat0", "10.0.0.2"));
    c.ok(create_network("lan", 0, "10.0.0.0/24"));
    c.ok(create_with_nics("db", &["lan"]));
    assert_eq!(c.vm("db").spec.as_ref().unwrap().nics[0].ip, "10.0.0.3");
    for taken in [
        "10.0.0.1",
        "10.0.0.2",
        "10.0.0.3",
        "10.9.1.7",
        host_spec("host1").vxlan.as_str(),
    ] {
        assert_eq!(c.refused(float("nat1", taken)), Code::AddressInUse, "{taken}");
    }
    for (network, bad) in [("nat1", "fd00::1"), ("nat1", "224.0.0.1"), ("lan", "10.0.0.9")] {
        assert_eq!(c.refused(float(network, bad)), Code::InvalidArgument, "{bad}");
    }
}

#[test]
fn an_old_agent_is_never_the_gateway_of_an_isolated_network() {
    let mut c = cluster();
    let isolate = |name| set(name, |asked| asked.isolate = Some(true));
    c.ok(old_host("host1"));
    c.ok(old_host("host2"));
    assert!(!served(&c).resolves_names, "guests ask the other servers");
    c.ok(isolate("nat0"));
    assert_eq!(gateway(&c), "host3");
    c.ok(old_host("host3"));
    assert_eq!(gateway(&c), "");
    for kind in [
        isolate("nat1"),
        forward("nat1", false, 80),
        nat(2, |new| new.isolate = true),
    ] {
        assert_eq!(level_of(&kind), NETWORK_OPTIONS);
        assert_eq!(c.refused(kind), Code::NetworkUnavailable);
    }
    assert!(!c.ok(nat(2, |_| ())).network.unwrap().resolves_names);
}

#[test]
fn the_gateway_of_an_isolated_network_learns_the_public_addresses() {
    let mut c = cluster();
    c.ok(set("nat0", |asked| asked.isolate = Some(true)));
    c.ok(host("host3", |spec| spec.migration_ip = "192.0.2.3".into()));
    c.ok(Kind::NoteControllers(NoteControllers {
        addresses: vec!["192.0.2.1".into(), "10.0.0.1".into()],
        has_vital_machine: false,
    }));
    assert_eq!(served(&c).cluster_addresses, ["192.0.2.1", "192.0.2.3"]);
    c.ok(join(2, osd(2, CephPhase::Ready)));
    assert_eq!(
        served(&c).cluster_addresses,
        ["192.0.2.1", "192.0.2.2", "192.0.2.3"]
    );
    for bad in ["10.0.0.1/8", "fd00::/64", "nas"] {
        assert_eq!(
            c.fault(set("nat0", |asked| asked.reachable = list(&[bad]))).field,
            "reachable"
        );
    }
}

#[test]
fn cloud_init_uses_gateway_as_dns_server() {
    let mut c = cluster();
    let Kind::CreateVm(mut create) = create_with_nics("db", &["nat0", "nat1"]) else {
        unreachable!()
    };
    create.spec.as_mut().unwrap().cloud_init = Some(Default::default());
    c.ok(Kind::CreateVm(create));
    c.run("db", "host3");
    let config = c.vm("db").seed.clone().unwrap().network_config;
    assert!(
        config.contains(r#"nameservers: {addresses: ["10.9.1.1"]}"#),
        "{config}"
    );
    assert_eq!(served(&c).dns, ["10.0.0.53"]);
    assert_eq!(
        c.fault(set("nat0", |asked| asked.dns = list(&["10.9.0.1"])))
            .field,
        "dns"
    );
}

#[test]
fn networks_with_the_same_subnet_get_different_gateway_hosts() {
    let mut c = cluster();
    c.ok(nat(2, |_| ()));
    // Each host has one gateway now, so host1 would be chosen if the subnets did not overlap.
    c.ok(nat(3, |network| network.subnet = "10.9.0.0/25".into()));
    let other = &c.state.network("nat3").unwrap().gateway_host;
    assert_eq!([gateway(&c), other], ["host1", "host2"]);
}

#[test]
fn cluster_restore_reassigns_gateway_if_its_host_does_not_report() {
    let mut old = formed("prod", 1_000);
    for name in ["host1", "host2"] {
        old.ok(host(name, |_| ()));
    }
    old.ok(nat(0, |_| ()));
    let report = |name| match (says(name, Vec::new(), &[]), host(name, |_| ())) {
        (Kind::AdoptHost(adopt), Kind::RegisterHost(spec)) => Kind::AdoptHost(AdoptHost {
            spec: Some(spec),
            ..adopt
        }),
        _ => unreachable!(),
    };
    for (last, expected) in [(report("host1"), "host1"), (confirm_restore(), "host2")] {
        let mut c = formed("prod", 5_000);
        for piece in pieces(&old.state) {
            c.ok(piece);
        }
        c.ok(report("host2"));
        assert_eq!(gateway(&c), "host1");
        c.ok(last);
        assert_eq!(gateway(&c), expected);
    }
}
