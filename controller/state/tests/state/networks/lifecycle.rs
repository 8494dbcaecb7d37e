//! Tests networks and NICs: address allocation, validation and release, and their effect on placement.

use crate::common::*;
use drover_proto::v1::command::Kind;
use drover_proto::v1::{
    AttachNic, ForwardDelay, MigrationPhase, Network, NetworkKind, NoteControllers, PlanMigration,
    RaiseFeatureLevel, SetNetworkRequest, TextList, VmNic, VmState,
};
use drover_proto::{ApiError, Code};
use drover_state::levels::NETWORKS;
use drover_state::placement::{self, Purpose};
use drover_state::preflight::preflight;
use drover_state::{State, desired};

/// Three hosts with VXLAN and the network lan, which host3 lacks.
fn cluster() -> Cluster {
    let mut c = Cluster::new();
    let mut third = host_spec("host3");
    third.networks.clear();
    third.networking = "lan: no interface is named br7".into();
    c.ok(Kind::RegisterHost(third));
    c.ok(create_network("lan", 0, "10.1.0.0/29"));
    c.ok(create_network("wide", 7, ""));
    c
}

fn fault(c: &mut Cluster, kind: Kind) -> ApiError {
    c.fault(kind)
}

fn refusal(c: &mut Cluster, kind: Kind) -> (Code, String) {
    let fault = fault(c, kind);
    (fault.code, fault.field)
}

fn nics(c: &Cluster, vm: &str) -> Vec<VmNic> {
    c.vm(vm).spec.clone().unwrap().nics
}

fn ip(c: &Cluster, vm: &str) -> String {
    nics(c, vm)[0].ip.clone()
}

#[test]
fn a_network_gets_its_defaults_and_survives_a_snapshot() {
    let mut c = cluster();
    let lan = c.state.network("lan").unwrap();
    assert_eq!(
        (lan.kind(), lan.mtu, lan.gateway.as_str()),
        (NetworkKind::Bridge, 1500, "10.1.0.1")
    );
    let wide = c.state.network("wide").unwrap();
    assert_eq!(
        (wide.kind(), wide.mtu, wide.port),
        (NetworkKind::Vxlan, 1450, 4789)
    );
    assert_eq!(wide.gateway, "");
    c.ok(create_with_nics("vm1", &["lan", "wide"]));
    let shown = c.state.networks_with_users();
    assert_eq!(
        (shown[0].vms.clone(), shown[0].hosts.clone()),
        (vec!["vm1".into()], vec!["host1".into(), "host2".into()])
    );
    assert_eq!(shown[1].hosts.len(), 3);
    assert_eq!(State::decode(&c.state.encode()).unwrap(), c.state);
}

#[test]
fn invalid_network_is_rejected_with_the_field_name() {
    let mut c = cluster();
    let with = |change: fn(&mut Network)| {
        let Kind::CreateNetwork(mut create) = create_network("n", 0, "10.9.0.0/24") else {
            unreachable!()
        };
        change(create.network.as_mut().unwrap());
        Kind::CreateNetwork(create)
    };
    let invalid = Code::InvalidArgument;
    for (kind, wanted) in [
        (create_network("Lan", 0, ""), (invalid, "network.name")),
        (with(|n| n.kind = 9), (invalid, "network.kind")),
        (with(|n| n.vni = 5), (invalid, "network.vni")),
        (with(|n| n.port = 5), (invalid, "network.port")),
        (with(|n| n.set_kind(NetworkKind::Vxlan)), (invalid, "network.vni")),
        (create_network("n", 1 << 24, ""), (invalid, "network.vni")),
        (with(|n| n.mtu = 100), (invalid, "network.mtu")),
        (with(|n| n.mtu = 9_001), (invalid, "network.mtu")),
        (create_network("n", 0, "10.1.0.1/24"), (invalid, "network.subnet")),
        (
            with(|n| n.gateway = "10.9.0.255".into()),
            (invalid, "network.gateway"),
        ),
        (
            with(|n| n.gateway = "10.8.0.1".into()),
            (invalid, "network.gateway"),
        ),
        (
            with(|n| (n.subnet, n.gateway) = (String::new(), "10.9.0.1".into())),
            (invalid, "network.gateway"),
        ),
        (
            create_network("lan", 0, ""),
            (Code::NetworkExists, "network.name"),
        ),
        (create_network("n", 7, ""), (Code::NetworkExists, "network.vni")),
        (delete_network("n"), (Code::NetworkNotFound, "name")),
    ] {
        let refused = refusal(&mut c, kind);
        assert_eq!((refused.0, refused.1.as_str()), wanted);
    }
    let said = fault(&mut c, create_network("n", 0, "10.1.0.1/24")).message;
    assert!(
        said.contains("\"10.1.0.1/24\"") && said.contains("10.1.0.0/24"),
        "{said}"
    );
}

#[test]
fn network_used_by_a_vm_cannot_be_deleted() {
    let mut c = cluster();
    c.ok(create_with_nics("vm1", &["lan"]));
    c.run("vm1", "host1");
    assert_eq!(
        refusal(&mut c, delete_network("lan")),
        (Code::NetworkInUse, "name".to_owned())
    );
    c.ok(delete("vm1"));
    assert_eq!(
        refusal(&mut c, delete_network("lan")).0,
        Code::NetworkInUse,
        "it is not gone yet"
    );
    c.ok(report("host1", "vm1", 1, VmState::Stopped));
    c.ok(delete_network("lan"));
}

#[test]
fn allocated_addresses_are_unique_and_released_with_the_vm() {
    let mut c = cluster();
    for vm in ["vm1", "vm2", "vm3", "vm4"] {
        c.ok(create_with_nics(vm, &["lan"]));
    }
    assert_eq!(
        ["vm1", "vm2", "vm3", "vm4"].map(|vm| ip(&c, vm)),
        ["10.1.0.2", "10.1.0.3", "10.1.0.4", "10.1.0.5"]
    );
    c.ok(create_with_nics("vm5", &["lan"]));
    let full = fault(&mut c, create_with_nics("vm6", &["lan"]));
    assert_eq!(
        (full.code, full.field.as_str()),
        (Code::AddressInUse, "spec.nics.network"),
        "{full}"
    );
    c.ok(create_with_nics("vm6", &["wide"]));
    assert_eq!(ip(&c, "vm6"), "", "it has no subnet");
    let mac = nics(&c, "vm3")[0].mac.clone();
    assert!(mac.starts_with("52:54:"), "{mac}");
    c.ok(delete("vm3"));
    c.ok(create_with_nics("vm7", &["lan"]));
    assert_eq!(ip(&c, "vm7"), "10.1.0.4");
    c.ok(delete("vm7"));
    c.ok(create_with_nics("vm3", &["lan"]));
    assert_eq!(nics(&c, "vm3")[0].mac, mac, "the same VM gets the same MAC");
}

#[test]
fn requested_address_is_assigned_or_rejected_with_the_field_name() {
    let mut c = cluster();
    c.ok(create_with_nics(
        "vm1",
        &["lan,mac=52:54:00:AA:00:01,ip=10.1.0.2", "lan"],
    ));
    assert_eq!(nics(&c, "vm1")[0].mac, "52:54:00:aa:00:01");
    assert_eq!(
        nics(&c, "vm1")[1].ip,
        "10.1.0.3",
        "what was asked for is taken before anything is chosen"
    );
    let (invalid, in_use) = (Code::InvalidArgument, Code::AddressInUse);
    for (nics, wanted) in [
        (&["lan,mac=52:54:00:aa:00:01"][..], (in_use, "spec.nics.mac")),
        (
            &["lan,mac=52:54:00:aa:00:09", "wide,mac=52:54:00:aa:00:09"],
            (in_use, "spec.nics.mac"),
        ),
        (&["lan,mac=01:54:00:aa:00:09"], (invalid, "spec.nics.mac")),
        (&["lan,mac=52:54"], (invalid, "spec.nics.mac")),
        (&["lan,ip=10.1.0.2"], (in_use, "spec.nics.ip")),
        (&["lan,ip=10.1.0.6", "lan,ip=10.1.0.6"], (in_use, "spec.nics.ip")),
        (&["lan,ip=10.1.0.0"], (invalid, "spec.nics.ip")),
        (&["lan,ip=10.1.0.1"], (invalid, "spec.nics.ip")),
        (&["lan,ip=10.1.0.7"], (invalid, "spec.nics.ip")),
        (&["lan,ip=10.2.0.2"], (invalid, "spec.nics.ip")),
        (&["lan,ip=fe80::1"], (invalid, "spec.nics.ip")),
        (&["wide,ip=10.1.0.2"], (invalid, "spec.nics.ip")),
        (&["none"], (Code::NetworkNotFound, "spec.nics.network")),
        (&["../x"], (invalid, "spec.nics.network")),
        (&["wide"; 5], (invalid, "spec.nics")),
    ] {
        let refused = refusal(&mut c, create_with_nics("vm2", nics));
        assert_eq!((refused.0, refused.1.as_str()), wanted, "{nics:?}");
    }
    let said = fault(&mut c, create_with_nics("vm2", &["wide,mac=52:54:00:aa:00:01"])).message;
    assert!(said.contains("vm1"), "{said}");
    c.ok(create_with_nics("vm2", &["wide"; 4]));
}

#[test]
fn a_vm_goes_only_to_hosts_that_offer_its_networks() {
    let mut c = cluster();
    let Kind::CreateVm(mut pinned) = create_with_nics("vm1", &["lan"]) else {
        unreachable!()
    };
    pinned.spec.as_mut().unwrap().host = "host3".into();
    let said = fault(&mut c, Kind::CreateVm(pinned));
    assert_eq!(said.code, Code::NoHostFits);
    assert!(
        said.message
            .contains("host3: network lan missing: lan: no interface is named br7"),
        "{said}"
    );
    c.ok(create_with_nics("vm1", &["wide", "lan"]));
    assert_eq!(c.refused(place("vm1", "host3", 0)), Code::NetworkUnavailable);
    c.run("vm1", "host1");
    let said = fault(&mut c, plan("vm1", "host3"));
    assert_eq!(
        (said.code, said.field.as_str()),
        (Code::NoHostFits, "to"),
        "{said}"
    );
    let found = |to: &str| {
        let plan = PlanMigration {
            vm: "vm1".into(),
            to: to.into(),
            ..PlanMigration::default()
        };
        let flight = preflight(&c.state, &plan).unwrap();
        let networks = flight
            .checks
            .into_iter()
            .find(|finding| finding.check == "networks");
        (flight.to, networks.unwrap().outcome.is_ok())
    };
    assert_eq!(found("host3"), ("host3".to_owned(), false));
    assert_eq!(found(""), ("host2".to_owned(), true), "placement knows it too");
    let mut second = host_spec("host2");
    (second.vxlan, second.networking) = (String::new(), "no nft".into());
    c.ok(Kind::RegisterHost(second));
    let spec = c.vm("vm1").spec.clone().unwrap();
    let none = placement::select_host(&c.state, &spec, Purpose::Migrate { from: "host1" }).unwrap_err();
    assert!(
        none.message
            .contains("host2: no VXLAN, which network wide needs: no nft"),
        "{none}"
    );
}

#[test]
fn networks_reported_by_a_host_are_validated() {
    let mut c = cluster();
    let with = |change: fn(&mut drover_proto::v1::HostSpec)| {
        let mut spec = host_spec("host1");
        change(&mut spec);
        Kind::RegisterHost(spec)
    };
    for (kind, field) in [
        (with(|s| s.vxlan = "0.0.0.0".into()), "spec.vxlan"),
        (with(|s| s.vxlan = "host1".into()), "spec.vxlan"),
        (with(|s| s.networks = vec!["../x".into()]), "spec.networks"),
        (with(|s| s.networks = vec!["x".into(); 65]), "spec.networks"),
    ] {
        assert_eq!(refusal(&mut c, kind), (Code::InvalidArgument, field.to_owned()));
    }
    c.ok(with(|s| s.networks = vec!["b".into(), "a".into(), "b".into()]));
    assert_eq!(
        c.state.host("host1").unwrap().spec.as_ref().unwrap().networks,
        ["a", "b"]
    );
}

#[test]
fn peer_list_includes_a_migration_target_once_it_is_preparing() {
    let mut c = cluster();
    let address = |host: &str| host_spec(host).vxlan;
    let peers = |c: &Cluster, host: &str| {
        let told = desired(&c.state, host).peers;
        told.into_iter()
            .map(|peers| (peers.network, peers.addresses))
            .collect::<Vec<_>>()
    };
    c.ok(create_with_nics("vm1", &["wide", "lan"]));
    c.run("vm1", "host1");
    assert_eq!(peers(&c, "host1"), [("wide".to_owned(), vec![])]);
    assert_eq!(peers(&c, "host2"), []);
    c.ok(create_with_nics("vm2", &["wide"]));
    c.run("vm2", "host3");
    assert_eq!(peers(&c, "host1"), [("wide".to_owned(), vec![address("host3")])]);
    let id = c.ok(plan("vm1", "host2")).migration.unwrap().id;
    assert_eq!(peers(&c, "host3")[0].1, [address("host1")]);
    c.ok(advance(&id, MigrationPhase::Preparing, ""));
    assert_eq!(peers(&c, "host3")[0].1, [address("host1"), address("host2")]);
    assert_eq!(peers(&c, "host2")[0].1, [address("host1"), address("host3")]);
    c.ok(advance(&id, MigrationPhase::PreCopy, "127.0.0.1:9000"));
    c.ok(commit(&id, "host2", "vm1", 2));
    assert_eq!(peers(&c, "host3")[0].1, [address("host2")]);
    c.ok(stop("vm1"));
    c.ok(report("host2", "vm1", 2, VmState::Stopped));
    assert_eq!(peers(&c, "host3")[0].1, Vec::<String>::new());
}

#[test]
fn address_allocation_is_idempotent_and_equal_on_replicas() {
    let mut c = cluster();
    let mut replica = c.clone();
    let first = c
        .apply_as("r1", create_with_nics("vm1", &["lan", "wide"]))
        .unwrap();
    assert_eq!(
        c.apply_as("r1", create_with_nics("vm1", &["lan", "wide"]))
            .unwrap(),
        first
    );
    replica
        .apply_as("r1", create_with_nics("vm1", &["lan", "wide"]))
        .unwrap();
    replica.now_ms = c.now_ms;
    assert_eq!(nics(&c, "vm1"), nics(&replica, "vm1"));
    let first = c.apply_as("r2", create_network("more", 0, "")).unwrap();
    assert_eq!(c.apply_as("r2", create_network("more", 0, "")).unwrap(), first);
}

/// A cluster at the feature level `NETWORKS`.
fn new_cluster() -> Cluster {
    let mut c = cluster();
    c.ok(Kind::RaiseFeatureLevel(RaiseFeatureLevel { level: NETWORKS }));
    c
}

fn network_with(name: &str, change: impl FnOnce(&mut Network)) -> Kind {
    let Kind::CreateNetwork(mut create) = create_network(name, 0, "10.2.0.0/24") else {
        unreachable!()
    };
    change(create.network.as_mut().unwrap());
    Kind::CreateNetwork(create)
}

fn attach_nic(vm: &str, network: &str) -> Kind {
    Kind::AttachNic(AttachNic {
        vm: vm.into(),
        nic: Some(VmNic {
            network: network.into(),
            ..VmNic::default()
        }),
    })
}

fn list(values: &[&str]) -> Option<TextList> {
    Some(TextList {
        values: values.iter().map(|value| (*value).to_owned()).collect(),
    })
}

#[test]
fn allocation_uses_the_range_and_skips_excluded_and_cluster_addresses() {
    let mut c = new_cluster();
    c.ok(Kind::NoteControllers(NoteControllers {
        addresses: vec!["10.2.0.12".into(), "fd00::1".into(), "c3.lan".into()],
        has_vital_machine: false,
    }));
    let mut host = host_spec("host2");
    (host.agent_addr, host.migration_ip) = ("10.2.0.13:7101".into(), "10.2.0.14".into());
    host.networks = vec!["office".into()];
    c.ok(Kind::RegisterHost(host));
    c.ok(network_with("office", |n| {
        n.range = "10.2.0.10 - 10.2.0.19".into();
        n.excluded = vec!["10.2.0.16/31".into(), "10.2.0.10".into(), "10.2.0.10".into()];
    }));
    let made = c.state.network("office").unwrap();
    assert_eq!(
        (made.range.as_str(), &made.excluded[..]),
        (
            "10.2.0.10-10.2.0.19",
            &["10.2.0.10".to_owned(), "10.2.0.16-10.2.0.17".to_owned()][..]
        )
    );
    for (vm, expected) in [("vm1", 11), ("vm2", 15), ("vm3", 18), ("vm4", 19)] {
        c.ok(create_with_nics(vm, &["office"]));
        assert_eq!(ip(&c, vm), format!("10.2.0.{expected}"));
    }
    assert_eq!(
        refusal(&mut c, create_with_nics("vm5", &["office"])).0,
        Code::AddressInUse
    );
    for (asked, whose) in [
        ("10.2.0.12", "a controller"),
        ("10.2.0.14", "host2"),
        ("10.2.0.17", "excludes"),
    ] {
        let said = fault(&mut c, create_with_nics("vm5", &[&format!("office,ip={asked}")]));
        assert!(
            said.code == Code::AddressInUse && said.message.contains(whose),
            "{said}"
        );
    }
    c.ok(create_with_nics("vm5", &["office,ip=10.2.0.200"]));

    // Existing VMs keep their addresses.
    let set = |range: Option<&str>, excluded, dns| {
        Kind::SetNetwork(SetNetworkRequest {
            name: "office".into(),
            range: range.map(str::to_owned),
            excluded,
            dns,
            ..SetNetworkRequest::default()
        })
    };
    c.ok(set(Some(""), list(&["10.2.0.1-10.2.0.19"]), list(&["10.2.0.1"])));
    c.ok(attach_nic("vm1", "office"));
    assert_eq!(
        (ip(&c, "vm1"), nics(&c, "vm1")[1].ip.clone()),
        ("10.2.0.11".into(), "10.2.0.20".into())
    );
    for (kind, field) in [
        (set(Some("10.2.0.9-10.2.0.3"), None, None), "range"),
        (set(Some("10.3.0.1-10.3.0.3"), None, None), "range"),
        (set(None, list(&["10.2.0.255"]), None), "excluded"),
        (set(None, None, list(&["dns.lan"])), "dns"),
        (
            network_with("x", |n| {
                (n.subnet, n.dns) = (String::new(), vec!["1.1.1.1".into()])
            }),
            "network.dns",
        ),
        (network_with("x", |n| n.vlan = 20), "network.trunk"),
        (
            network_with("x", |n| (n.trunk, n.vlan) = ("lan".into(), 4095)),
            "network.vlan",
        ),
    ] {
        assert_eq!(refusal(&mut c, kind), (Code::InvalidArgument, field.to_owned()));
    }
    assert_eq!(State::decode(&c.state.encode()).unwrap(), c.state);
}

#[test]
fn vlan_is_unique_and_needs_its_trunk_and_agent_support() {
    let mut c = new_cluster();
    let office = |name: &str| network_with(name, |n| (n.trunk, n.vlan) = ("lan".into(), 20));
    c.ok(office("office"));
    assert_eq!(
        refusal(&mut c, office("again")),
        (Code::NetworkExists, "network.vlan".to_owned())
    );
    let said = fault(&mut c, create_with_nics("vm1", &["office"]));
    assert!(said.message.contains("VLAN 20"), "{said}");
    let mut host = host_spec("host2");
    host.vlans = true;
    c.ok(Kind::RegisterHost(host));
    c.ok(create_with_nics("vm1", &["office"]));
    let hosts = c
        .state
        .networks_with_users()
        .into_iter()
        .find(|n| n.name == "office")
        .unwrap()
        .hosts;
    assert_eq!(hosts, ["host2"]);
}

#[test]
fn unsuitable_tunnels_block_placement_but_brief_outages_keep_vms() {
    let mut c = new_cluster();
    let with = |name: &str, vxlan: &str, tunnel_mtu| {
        let mut spec = host_spec(name);
        (spec.vxlan, spec.tunnel_mtu) = (vxlan.into(), tunnel_mtu);
        Kind::RegisterHost(spec)
    };
    c.ok(with("host1", "10.0.0.1", 1450));
    c.ok(with("host2", "fd00::2", 1450));
    c.ok(with("host3", "10.0.0.3", 1430));
    c.ok(create_network("narrow", 8, ""));
    assert_eq!(c.state.network("narrow").unwrap().mtu, 1430, "all carry it");
    // A network created before hosts reported their tunnel MTU keeps working.
    c.ok(create_with_nics("old", &["wide"]));
    c.run("old", "host3");
    c.ok(delete("old"));
    c.ok(report("host3", "old", 1, VmState::Stopped));
    c.ok(delete_network("wide"));
    let Kind::CreateNetwork(mut wide) = create_network("wide", 7, "") else {
        unreachable!()
    };
    wide.network.as_mut().unwrap().mtu = 1450;
    c.ok(Kind::CreateNetwork(wide));
    c.ok(create_with_nics("vm1", &["wide"]));
    c.run("vm1", "host1");
    let said = fault(&mut c, plan("vm1", "host3")).message;
    assert!(said.contains("1430") && said.contains("--mtu"), "{said}");
    let said = fault(&mut c, plan("vm1", "host2")).message;
    assert!(said.contains("fd00::2") && said.contains("10.0.0.1"), "{said}");

    c.ok(with("host3", "10.0.0.3", 1450));
    c.ok(create_with_nics("vm2", &["wide"]));
    c.run("vm2", "host3");
    let peers = |c: &Cluster| desired(&c.state, "host1").peers[0].addresses.clone();
    assert_eq!(peers(&c), ["10.0.0.3"]);
    c.ok(with("host3", "", 0));
    assert_eq!(peers(&c), ["10.0.0.3"], "what runs there goes on");
    c.ok(create_with_nics("vm3", &["wide"]));
    assert_eq!(c.refused(place("vm3", "host3", 0)), Code::NetworkUnavailable);
}

#[test]
fn dry_run_includes_the_spanning_tree_forwarding_delay() {
    let mut c = Cluster::new();
    let mut spec = host_spec("host2");
    spec.forward_delays = vec![ForwardDelay {
        network: "lan".into(),
        seconds: 30,
    }];
    c.ok(Kind::RegisterHost(spec));
    c.ok(create_network("lan", 0, ""));
    c.ok(create_with_nics("vm1", &["lan"]));
    c.run("vm1", "host1");
    let delay = |to: &str| {
        let plan = PlanMigration {
            vm: "vm1".into(),
            to: to.into(),
            ..PlanMigration::default()
        };
        preflight(&c.state, &plan).unwrap().network_delay_s
    };
    assert_eq!([delay("host2"), delay("host3")], [30, 0]);
}
