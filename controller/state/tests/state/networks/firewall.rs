//! Tests firewall policies: validation, desired states, placement and verdicts.

use drover_proto::Code;
use drover_proto::firewall::{DECLARED, PEERS_MAX, RULES_MAX};
use drover_proto::v1::command::Kind;
use drover_proto::v1::{
    AttachNic, CreateFirewallPolicyRequest, DeleteFirewallPolicyRequest, ExplainFirewallRequest,
    FirewallPolicy, FirewallRule, FirewallRules, HostSpec, RaiseFeatureLevel, SetFirewallPolicyRequest,
    VmNic, VmRun,
};
use drover_state::access::Permissions;
use drover_state::levels::{FIREWALL, level_of};
use drover_state::{FirewallReader, desired};

use crate::common::*;
use crate::networks::nic_options::{list, set_nic};
use crate::operations::steps::{by_ada, with_team};
use crate::recovery::restore::{confirm_restore, formed, pieces, says};

/// A policy for `tier=NAME`. Each inbound rule is a service and its peers, separated by spaces.
pub fn tier_policy(name: &str, inbound: &[&str]) -> FirewallPolicy {
    let rule = |text: &&str| {
        let mut words = text.split(' ').map(str::to_owned);
        FirewallRule {
            service: words.next().unwrap(),
            peers: words.collect(),
        }
    };
    FirewallPolicy {
        name: name.into(),
        vms: format!("tier={name}"),
        inbound: Some(FirewallRules {
            rules: inbound.iter().map(rule).collect(),
        }),
        ..FirewallPolicy::default()
    }
}

pub fn create_policy(policy: FirewallPolicy) -> Kind {
    Kind::CreateFirewallPolicy(CreateFirewallPolicyRequest {
        request_id: String::new(),
        policy: Some(policy),
    })
}

fn set_policy(policy: FirewallPolicy) -> Kind {
    Kind::SetFirewallPolicy(SetFirewallPolicyRequest {
        request_id: String::new(),
        policy: Some(policy),
    })
}

pub fn set_tier(vm: &str, tier: &str) -> Kind {
    update(vm, |change| change.set_labels = vec![format!("tier={tier}")])
}

fn register(name: &str, firewall: &str, port: u16) -> Kind {
    Kind::RegisterHost(HostSpec {
        firewall: firewall.into(),
        agent_addr: format!("127.0.0.1:{port}"),
        ..host_spec(name)
    })
}

fn db_policy() -> FirewallPolicy {
    tier_policy("db", &["tcp/5432 tier=web", "icmp 192.0.2.0/24 fd00::/64"])
}

/// A cluster in which db runs on host1 with its policy, web on host2, and app on host3, which cannot filter.
fn cluster() -> Cluster {
    let mut c = Cluster::new();
    c.ok(Kind::RaiseFeatureLevel(RaiseFeatureLevel { level: FIREWALL }));
    c.ok(create_network("lan", 0, "10.9.0.0/24"));
    for (number, vm, firewall) in [(1, "db", "ok"), (2, "web", "ok"), (3, "app", "no module")] {
        let host = format!("host{number}");
        c.ok(register(&host, firewall, number));
        c.ok(create_with_nics(vm, &[&format!("lan,ip=10.9.0.1{number}")]));
        c.ok(set_tier(vm, vm));
        c.run(vm, &host);
    }
    c.ok(create_policy(db_policy()));
    c
}

#[test]
fn policies_and_host_support_need_their_feature_level() {
    assert_eq!(
        Cluster::new().refused(create_policy(db_policy())),
        Code::ProtocolVersion
    );
    assert_eq!(level_of(&register("host1", "ok", 1)), FIREWALL);
}

#[test]
fn invalid_or_stale_firewall_policy_is_rejected() {
    let mut c = cluster();
    let crowded = format!("any{}", " 10.0.0.1".repeat(PEERS_MAX + 1));
    for (policy, field, words) in [
        (tier_policy("db", &["tcp/70000"]), "policy.inbound", "65535"),
        (tier_policy("db", &["any 10.0.0.0/40"]), "policy.inbound", "/40"),
        (
            tier_policy("db", &[crowded.as_str()]),
            "policy.inbound",
            "at most 64",
        ),
        (
            tier_policy("db", &["any"; RULES_MAX + 1]),
            "policy",
            "at most 128",
        ),
        (tier_policy("a;b", &[]), "policy.name", "a-z"),
        (tier_policy("other", &[]), "policy.name", "not found"),
        (
            FirewallPolicy {
                vms: String::new(),
                ..db_policy()
            },
            "policy.vms",
            "tier=db",
        ),
        (
            FirewallPolicy {
                inbound: None,
                ..db_policy()
            },
            "policy",
            "no direction",
        ),
        (
            FirewallPolicy {
                revision: 7,
                ..db_policy()
            },
            "policy.revision",
            "has revision 1",
        ),
    ] {
        let fault = c.fault(set_policy(policy));
        assert!(fault.field == field && fault.message.contains(words), "{fault:?}");
    }
    assert_eq!(c.refused(create_policy(db_policy())), Code::FirewallPolicyExists);
}

#[test]
fn firewall_groups_track_vm_labels_within_one_network() {
    let mut c = cluster();
    let group = |c: &Cluster| desired(&c.state, "host1").peers.remove(0).addresses;
    c.ok(create_network("far", 7, "10.8.0.0/24"));
    c.ok(create_with_nics("stranger", &["far"]));
    c.ok(set_tier("stranger", "web"));
    assert_eq!(group(&c), ["10.9.0.12"]);
    c.ok(set_tier("app", "web"));
    assert_eq!(group(&c), ["10.9.0.12", "10.9.0.13"]);
    // Delete the policy, so that the firewall group changes while no policy refers to it.
    c.ok(Kind::DeleteFirewallPolicy(DeleteFirewallPolicyRequest {
        request_id: String::new(),
        name: "db".into(),
    }));
    let open = desired(&c.state, "host1");
    assert!(open.peers.is_empty() && open.vms[0].firewall.is_none());
    c.ok(set_tier("web", "old"));
    c.ok(create_policy(db_policy()));
    assert_eq!(group(&c), ["10.9.0.13"]);
}

#[test]
fn extra_nic_addresses_except_subnets_are_sent_to_peer_hosts() {
    let mut c = cluster();
    c.ok(Kind::RegisterHost(HostSpec {
        supports_network_options: true,
        ..host_spec("host2")
    }));
    for (addresses, expected) in [
        (
            &["fd00::7", "fd01::/64", "10.9.0.50"][..],
            Some("10.9.0.50 fd00::7"),
        ),
        (&["fd00::8"], Some("fd00::8")),
        (&[], None),
        (&["fd00::9"], Some("fd00::9")),
    ] {
        c.ok(set_nic("web", |asked| asked.addresses = list(addresses)));
        let mut groups = desired(&c.state, "host3").peers.into_iter();
        let declared = groups.find(|group| group.selector == DECLARED);
        assert_eq!(
            declared.map(|group| group.addresses.join(" ")).as_deref(),
            expected
        );
    }
}

#[test]
fn team_cannot_take_an_address_used_in_a_firewall_rule() {
    let (mut c, token) = with_team();
    c.ok(create_network("lan", 0, "10.9.0.0/24"));
    c.ok(create_with_nics("web", &["lan,ip=10.9.0.50"]));
    c.ok(stop("web"));
    c.ok(update("web", |change| {
        change.set_labels = vec!["team=web".into()]
    }));
    c.ok(create_policy(tier_policy(
        "db",
        &["tcp/22 10.9.0.0/29 10.9.0.50", "icmp 10.9.0.0/24 10.0.0.0/8"],
    )));
    let assign = |ip: &str| set_nic("web", |asked| asked.ip = Some(ip.into()));
    for (asked, expected) in [
        ("10.9.0.50", Ok("10.9.0.50")),
        ("10.9.0.7", Err(Code::Denied)),
        ("", Ok("10.9.0.8")),
        ("10.9.0.51", Ok("10.9.0.51")),
        ("10.9.0.50", Err(Code::Denied)),
    ] {
        let outcome = by_ada(&mut c, &token, assign(asked)).map_err(|fault| fault.code);
        let ip = &c.state.vm("web").unwrap().spec.as_ref().unwrap().nics[0].ip;
        assert_eq!(outcome.map(|_| ip.as_str()), expected, "{asked}");
    }
    c.ok(set_policy(tier_policy(
        "db",
        &["tcp/22 10.9.0.0/25", "icmp 10.9.0.128/25"],
    )));
    let fault = by_ada(&mut c, &token, assign("")).unwrap_err();
    assert!(fault.message.contains("ask an operator"), "{fault}");
    c.ok(assign("10.9.0.7"));
}

#[test]
fn a_migration_target_gets_rules_groups_and_the_source_address() {
    let mut c = cluster();
    let id = c.copying("db", "host2");
    c.ok(set_policy(tier_policy("db", &["tcp/22 tier=app"])));
    let [source, target] = ["host1", "host2"].map(|host| desired(&c.state, host));
    assert!(target.vms[0].firewall.is_some());
    assert_eq!(target.vms[0].firewall, source.vms[0].firewall);
    assert_eq!(target.peers[0].addresses, ["10.9.0.13"]);
    assert_eq!(source.vms[0].source_addr, "");
    assert_eq!(target.vms[0].source_addr, "127.0.0.1:1");
    c.ok(commit(&id, "host2", "db", 2));
    c.ok(finish(&id, 10));
    c.ok(register("host1", "ok", 9));
    assert_eq!(desired(&c.state, "host2").vms[0].source_addr, "127.0.0.1:9");
}

#[test]
fn the_source_of_a_post_copy_keeps_the_rules() {
    let mut c = cluster();
    c.ok(set_policy(tier_policy("db", &["tcp/22 tier=app"])));
    let mut asked = plan("db", "host2");
    if let Kind::PlanMigration(asked) = &mut asked {
        asked.options.get_or_insert_default().allow_postcopy = true;
    }
    let planned = c.ok(asked);
    let id = planned.migration.unwrap().id;
    c.ok(advance(&id, drover_proto::v1::MigrationPhase::Preparing, ""));
    c.ok(advance(
        &id,
        drover_proto::v1::MigrationPhase::PreCopy,
        "127.0.0.1:9000",
    ));
    let mut handover = commit(&id, "host2", "db", 2);
    if let Kind::CommitHandover(handover) = &mut handover {
        handover.post_copy = true;
    }
    c.ok(handover);
    let [source, target] = ["host1", "host2"].map(|host| {
        desired(&c.state, host)
            .vms
            .into_iter()
            .find(|vm| vm.vm == "db")
            .unwrap()
    });
    assert_eq!(source.role(), drover_proto::v1::VmRole::PostCopySource);
    assert!(source.firewall.is_some() && source.firewall == target.firewall);
}

#[test]
fn a_host_that_cannot_filter_gets_no_vm_with_a_policy() {
    let mut c = cluster();
    c.ok(create_with_nics("new", &["lan"]));
    c.ok(set_tier("new", "db"));
    c.ok(create("bare"));
    c.ok(set_tier("bare", "db"));
    c.run("bare", "host3");
    c.copying("web", "host3");
    let nic = Some(VmNic {
        network: "lan".into(),
        ..VmNic::default()
    });
    for kind in [
        place("new", "host3", 0),
        plan("db", "host3"),
        set_tier("app", "db"),
        create_policy(tier_policy("app", &[])),
        create_policy(tier_policy("web", &[])),
        Kind::AttachNic(AttachNic {
            vm: "bare".into(),
            nic,
        }),
    ] {
        let fault = c.fault(kind);
        assert!(fault.message.contains("firewall policies: no module"), "{fault}");
    }
}

#[test]
fn explain_evaluates_source_and_destination_by_name_or_address() {
    let mut c = cluster();
    let mut web = tier_policy("web", &["tcp tier=db"]);
    web.outbound = web.inbound.take();
    c.ok(create_policy(web));
    c.ok(create_policy(FirewallPolicy {
        name: "ssh".into(),
        ..tier_policy("db", &["tcp/22"])
    }));
    let everything = Permissions::of_certificate();
    let reader = FirewallReader::new(&c.state, &everything);
    for (from, to, service, allowed, policies) in [
        ("web", "db", "tcp/5432", true, "web db"),
        ("10.9.0.12", "10.9.0.11", "tcp/5432", true, "web db"),
        ("app", "db", "tcp/5432", false, "db ssh"),
        ("app", "db", "tcp/22", true, "ssh"),
        ("web", "app", "tcp/22", false, "web"),
        ("db", "web", "udp/53", true, ""),
        ("192.0.2.7", "db", "icmp", true, "db"),
        ("fd00::7", "db", "icmp", true, "db"),
        ("fd01::7", "db", "icmp", false, "db ssh"),
    ] {
        let asked = ExplainFirewallRequest {
            from: from.into(),
            to: to.into(),
            service: service.into(),
        };
        let path = reader.explain(&asked).unwrap().paths.remove(0);
        let sides = path.outbound.into_iter().chain(path.inbound);
        let named: Vec<String> = sides.flat_map(|side| side.policies).collect();
        assert_eq!(
            (path.allowed, named.join(" ")),
            (allowed, policies.to_owned()),
            "{asked:?}"
        );
    }
}

#[test]
fn explain_ignores_a_router_in_another_network() {
    let mut c = cluster();
    c.ok(create_network("dmz", 0, "10.8.0.0/24"));
    c.ok(Kind::RegisterHost(HostSpec {
        firewall: "ok".into(),
        supports_network_options: true,
        networks: vec!["dmz".into()],
        ..host_spec("host4")
    }));
    for vm in ["router", "inner"] {
        c.ok(create_with_nics(vm, &["dmz"]));
        c.ok(stop(vm));
    }
    c.ok(set_nic("router", |asked| {
        asked.addresses = list(&["0.0.0.0/0", "10.0.0.0/8"])
    }));
    c.ok(set_tier("router", "db"));
    let everything = Permissions::of_certificate();
    for (from, to, allowed) in [
        ("web", "203.0.113.1", true),
        ("web", "10.9.0.200", true),
        ("inner", "203.0.113.1", false),
        ("192.0.2.1", "10.7.0.1", false),
    ] {
        let asked = ExplainFirewallRequest {
            from: from.into(),
            to: to.into(),
            service: "tcp/443".into(),
        };
        let paths = FirewallReader::new(&c.state, &everything)
            .explain(&asked)
            .unwrap()
            .paths;
        assert_eq!(paths[0].allowed, allowed, "{paths:?}");
    }
}

#[test]
fn a_stopped_vm_whose_policy_no_host_enforces_can_be_changed() {
    let mut c = cluster();
    c.ok(create_with_nics("new", &["lan"]));
    c.ok(stop("new"));
    c.ok(set_tier("new", "db"));
    for number in [1, 2] {
        c.ok(register(&format!("host{number}"), "no module", number));
    }
    c.ok(set_nic("new", |asked| asked.link_down = Some(true)));
}

#[test]
fn a_cluster_restore_leaves_no_running_vm_unfiltered() {
    for (is_in_backup, other_labels) in [(true, 0), (false, 0), (false, 15)] {
        let mut old = formed("prod", 1_000);
        old.ok(create_network("lan", 0, "10.9.0.0/24"));
        old.ok(register("host1", "ok", 1));
        old.ok(create_with_nics("db", &["lan"]));
        old.ok(update("db", |change| {
            change.set_labels = (0..other_labels).map(|number| format!("l{number}=x")).collect();
            change.set_labels.push("tier=db".to_owned());
        }));
        old.run("db", "host1");
        let earlier = old.state.clone();
        old.ok(create_policy(db_policy()));
        let before = desired(&old.state, "host1").vms.remove(0);

        let mut c = formed("prod", 5_000);
        for piece in pieces(if is_in_backup { &old.state } else { &earlier }) {
            c.ok(piece);
        }
        let run = VmRun {
            vm: "db".into(),
            epoch: before.epoch,
            running: Some(true),
            desired: Some(before.clone()),
            ..VmRun::default()
        };
        c.ok(says("host1", vec![run], &[]));
        c.ok(confirm_restore());
        let after = desired(&c.state, "host1").vms.remove(0);
        let has_room = other_labels == 0;
        assert_eq!(after.firewall, before.firewall.filter(|_| has_room));
        assert_eq!(after.spec.unwrap().nics[0].link_down, !has_room);
        let warns = c
            .state
            .events_after(0, 1_000)
            .any(|event| event.kind == "vm.firewall_differs");
        assert_eq!(warns, !is_in_backup);
    }
}
