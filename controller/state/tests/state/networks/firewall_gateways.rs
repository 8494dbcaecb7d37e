//! Tests firewall policies on connections through a NAT gateway: port forwards and `ctl vm connect`.

use drover_proto::Code;
use drover_proto::firewall::{CONNECT_GROUP, Peer};
use drover_proto::v1::command::Kind;
use drover_proto::v1::{
    AddPortForwardRequest, CreateNetwork, ExplainFirewallRequest, FirewallPath, HostSpec, Network,
    PortForward, RaiseFeatureLevel, SetNetworkRequest,
};
use drover_state::access::Permissions;
use drover_state::levels::{CONNECT_PEERS, FIREWALL, level_of};
use drover_state::{FirewallReader, desired};

use crate::access::handovers::operator;
use crate::common::*;
use crate::networks::firewall::{create_policy, set_tier, tier_policy};

fn host(number: u8, supports_forward_filters: bool) -> Kind {
    Kind::RegisterHost(HostSpec {
        agent_addr: format!("192.0.2.{number}:7101"),
        nat: if number == 1 { "ok".into() } else { String::new() },
        firewall: "ok".into(),
        supports_network_options: true,
        supports_forward_filters,
        ..host_spec(&format!("host{number}"))
    })
}

/// The gateway host1 forwards tcp/8080 to port 80 of db on host2. web runs on host3, and app is stopped.
fn cluster(db_rules: &[&str]) -> Cluster {
    let mut c = Cluster::new();
    c.ok(Kind::RaiseFeatureLevel(RaiseFeatureLevel {
        level: CONNECT_PEERS,
    }));
    for number in 1..=3 {
        c.ok(host(number, true));
    }
    let network = Some(Network {
        name: "nat0".into(),
        subnet: "10.9.0.0/24".into(),
        nat: true,
        ..Network::default()
    });
    c.ok(Kind::CreateNetwork(CreateNetwork { network }));
    for (number, vm) in [(2, "db"), (3, "web"), (4, "app")] {
        c.ok(create_with_nics(vm, &[&format!("nat0,ip=10.9.0.{number}")]));
        c.ok(set_tier(vm, vm));
    }
    c.ok(stop("app"));
    c.run("db", "host2");
    c.run("web", "host3");
    c.ok(Kind::AddPortForward(AddPortForwardRequest {
        network: "nat0".into(),
        forward: Some(PortForward {
            port: 8080,
            vm: "db".into(),
            vm_port: 80,
            ..PortForward::default()
        }),
        ..Default::default()
    }));
    c.ok(create_policy(tier_policy("db", db_rules)));
    c
}

fn explain(c: &Cluster, from: &str, to: &str, service: &str) -> Result<FirewallPath, Code> {
    let asked = ExplainFirewallRequest {
        from: from.into(),
        to: to.into(),
        service: service.into(),
    };
    let everything = Permissions::of_certificate();
    let explained = FirewallReader::new(&c.state, &everything).explain(&asked);
    explained
        .map(|mut it| it.paths.remove(0))
        .map_err(|fault| fault.code)
}

/// The addresses of the groups that the host gets for `peers`.
fn addresses(c: &Cluster, host: &str, peers: &[String]) -> String {
    let groups = desired(&c.state, host).peers.into_iter();
    let named = groups.filter(|group| peers.contains(&group.selector));
    named
        .flat_map(|group| group.addresses)
        .collect::<Vec<_>>()
        .join(" ")
}

/// The senders that the gateway lets use the forward; `None` for all.
fn filter(c: &Cluster) -> Option<String> {
    let filter = desired(&c.state, "host1")
        .gateways
        .remove(0)
        .forward_filters
        .pop()?;
    Some(addresses(c, "host1", &filter.peers))
}

/// The inbound rules of db as a host gets them, with the addresses of their groups.
fn rules_on(c: &Cluster, host: &str) -> Vec<String> {
    let db = desired(&c.state, host).vms.into_iter().find(|vm| vm.vm == "db");
    let rules = db.unwrap().firewall.unwrap().inbound.unwrap().rules;
    let peers = || rules.iter().flat_map(|rule| &rule.peers);
    assert!(
        peers().all(|peer| Peer::parse_without_connect(peer).is_ok()),
        "{rules:?}"
    );
    let texts = rules
        .iter()
        .map(|rule| format!("{} {}", rule.service, addresses(c, host, &rule.peers)));
    texts.collect()
}

#[test]
fn gateway_checks_neighbours_and_both_hosts_of_a_migration_accept_the_gateway() {
    let mut c = cluster(&["tcp/80 tier=web", "tcp/22 connect"]);
    assert_eq!(filter(&c).unwrap(), "10.9.0.3");
    c.copying("db", "host3");
    for host in ["host2", "host3"] {
        assert_eq!(
            rules_on(&c, host),
            ["tcp/80 10.9.0.3", "tcp/22 10.9.0.1", "tcp/80 10.9.0.1"]
        );
    }
    c.ok(set_tier("app", "web"));
    assert_eq!(filter(&c).unwrap(), "10.9.0.3 10.9.0.4");
}

#[test]
fn forward_filter_follows_the_policies_of_its_vm() {
    let mut c = cluster(&["tcp/22"]);
    assert_eq!(filter(&c).unwrap(), "");
    assert_eq!(rules_on(&c, "host2"), ["tcp/22 "]);
    c.ok(create_policy(tier_policy("admin", &["tcp connect"])));
    c.ok(create_policy(tier_policy("open", &["any"])));
    c.ok(set_tier("db", "admin"));
    let filters = desired(&c.state, "host1").gateways.remove(0).forward_filters;
    assert_eq!(filters[0].peers, [CONNECT_GROUP]);
    for tier in ["open", "none"] {
        c.ok(set_tier("db", tier));
        assert_eq!(filter(&c), None);
    }
}

#[test]
fn older_gateway_is_not_trusted_to_check_neighbours() {
    let mut c = cluster(&["tcp/80 tier=web"]);
    c.ok(host(1, false));
    assert_eq!(filter(&c), None);
    assert_eq!(rules_on(&c, "host2"), ["tcp/80 10.9.0.3"]);
    assert!(!explain(&c, "web", "host1", "tcp/8080").unwrap().allowed);
}

#[test]
fn explain_judges_the_real_sender_of_a_forwarded_connection() {
    for (peer, allowed) in [
        ("tier=web", [true, false, false, false]),
        ("10.9.0.1", [false, false, false, true]),
        ("connect", [false, false, false, true]),
        ("203.0.113.0/24", [false, false, true, false]),
    ] {
        let c = cluster(&[&format!("tcp/80 {peer}")]);
        let verdicts = [
            ("web", "host1", "tcp/8080"),
            ("app", "192.0.2.1", "tcp/8080"),
            ("203.0.113.7", "192.0.2.1", "tcp/8080"),
            ("connect", "db", "tcp/80"),
        ];
        let verdicts = verdicts.map(|(from, to, service)| explain(&c, from, to, service).unwrap().allowed);
        assert_eq!(verdicts, allowed, "{peer}");
    }
}

#[test]
fn explain_finds_a_forward_only_where_it_listens() {
    let mut c = cluster(&[]);
    let leads_to = |c: &Cluster, to: &str, service: &str| {
        let forward = explain(c, "web", to, service).unwrap().forward;
        forward.map(|forward| format!("{} {}", forward.vm, forward.vm_service))
    };
    assert_eq!(leads_to(&c, "host1", "tcp/8080").unwrap(), "db tcp/80");
    assert_eq!(leads_to(&c, "host2", "tcp/8080"), None);
    assert_eq!(leads_to(&c, "host1", "udp/8080"), None);
    c.ok(Kind::SetNetwork(SetNetworkRequest {
        name: "nat0".into(),
        floating_address: Some("192.0.2.50".into()),
        ..SetNetworkRequest::default()
    }));
    assert_eq!(leads_to(&c, "192.0.2.50", "tcp/8080").unwrap(), "db tcp/80");
    assert_eq!(leads_to(&c, "host1", "tcp/8080"), None);
    assert_eq!(explain(&c, "connect", "db", "udp/53"), Err(Code::InvalidArgument));
}

#[test]
fn peer_connect_needs_its_feature_level_and_an_inbound_rule() {
    let mut policy = tier_policy("web", &["tcp/22 connect"]);
    assert_eq!(level_of(&create_policy(policy.clone())), CONNECT_PEERS);
    let mut older = Cluster::new();
    older.ok(Kind::RaiseFeatureLevel(RaiseFeatureLevel { level: FIREWALL }));
    older.refused(create_policy(policy.clone()));
    policy.outbound = policy.inbound.take();
    assert_eq!(cluster(&[]).fault(create_policy(policy)).field, "policy.outbound");
}

#[test]
fn peer_connect_needs_a_service_that_can_be_tcp() {
    let mut c = cluster(&[]);
    for rule in ["udp/53 connect", "icmp tier=web connect"] {
        let fault = c.fault(create_policy(tier_policy("admin", &[rule])));
        assert_eq!(fault.field, "policy.inbound");
        assert!(fault.message.contains("use a TCP service"), "{fault}");
    }
    c.ok(create_policy(tier_policy("admin", &["any connect"])));
}

#[test]
fn explain_hides_the_address_and_the_port_behind_another_teams_forward() {
    let c = cluster(&["tcp/80 tier=web"]);
    let asked = ExplainFirewallRequest {
        from: "web".into(),
        to: "192.0.2.1".into(),
        service: "tcp/8080".into(),
    };
    let team = Permissions::new(&operator("tier=web"), &[]);
    let path = FirewallReader::new(&c.state, &team)
        .explain(&asked)
        .unwrap()
        .paths
        .remove(0);
    assert_eq!((path.allowed, path.to_address.as_str()), (true, "192.0.2.1"));
    let shown = format!("{path:?}");
    for secret in ["10.9.0.2", "tcp/80\"", "db"] {
        assert!(!shown.contains(secret), "{shown}");
    }
}
