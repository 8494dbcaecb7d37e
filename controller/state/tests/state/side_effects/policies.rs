//! Tests the side effects of firewall policies and backup policies, the options of copies, and hosts that drop traffic.

use drover_proto::Code;
use drover_proto::v1::SideEffectKind::{
    BackupsBegin, BackupsEnd, ConnectionsAllowed, ConnectionsDropped, PeerImpersonable, PolicyOverridden,
    PolicySelectsNoVm,
};
use drover_proto::v1::command::Kind;
use drover_proto::v1::{self, CopyOptions, FirewallPolicy, HostSpec, Role, SideEffect, SideEffectKind};
use drover_state::access::Permissions;
use drover_state::levels::FEATURE_LEVEL;
use drover_state::{FirewallReader, labels_of, placement, rows_visited};

use crate::access::publications::publish;
use crate::backups::support::{add_store, backed_up, operation, restore_backup};
use crate::backups::tasks::set_policy;
use crate::common::*;
use crate::networks::firewall::{create_policy, set_tier, tier_policy};
use crate::networks::nat_options::set;
use crate::networks::nic_options::{list, set_nic};
use crate::operations::conflict_samples::{able_host, cluster_at, message};
use crate::operations::steps::{by_ada, settle, with_team};

/// vm1 runs with `tier=app`. The policy `db` lets it reach the VM db, and not the VM other.
fn cluster() -> Cluster {
    let mut c = cluster_at(FEATURE_LEVEL, |spec| {
        spec.labels = labels(&["env=prod", "tier=app"])
    });
    c.ok(create_with_nics("db", &["nat,ip=10.9.0.50"]));
    c.ok(create_with_nics("other", &["nat,ip=10.9.0.60"]));
    c.ok(set_tier("db", "db"));
    c.ok(create_policy(tier_policy("db", &["tcp/5432 tier=app 10.9.0.99"])));
    c
}

fn labels(labels: &[&str]) -> Vec<String> {
    labels.iter().map(ToString::to_string).collect()
}

fn label(vm: &str, label: &str) -> Kind {
    update(vm, |change| change.set_labels = labels(&[label]))
}

/// The kinds and subjects of the effects of policies.
fn brief(effects: &[SideEffect]) -> Vec<(SideEffectKind, String)> {
    let is_of_policy =
        |effect: &&SideEffect| effect.kind() <= PolicySelectsNoVm || effect.kind() >= BackupsBegin;
    let own = effects.iter().filter(is_of_policy);
    own.map(|effect| (effect.kind(), effect.subjects.join(" ")))
        .collect()
}

/// Applies the command, compares its effects, and returns their messages.
#[track_caller]
fn expect(c: &mut Cluster, kind: Kind, expected: &[(SideEffectKind, &str)]) -> String {
    let effects = c.ok(kind).side_effects;
    let expected = Vec::from_iter(
        expected
            .iter()
            .map(|(kind, subjects)| (*kind, subjects.to_string())),
    );
    assert_eq!(brief(&effects), expected, "{effects:?}");
    Vec::from_iter(effects.into_iter().map(|effect| effect.message)).join("\n")
}

/// Applies the command, and returns whether it reports an impostor.
fn warns(c: &mut Cluster, kind: Kind) -> bool {
    let effects = c.ok(kind).side_effects;
    effects.iter().any(|effect| effect.kind() == PeerImpersonable)
}

fn read(c: &Cluster, name: &str, permissions: &Permissions) -> FirewallPolicy {
    let mut all = FirewallReader::new(&c.state, permissions).policies().into_iter();
    all.find(|policy| policy.name == name).unwrap()
}

fn operator_of(team: &str) -> Vec<v1::RoleBinding> {
    vec![message!(RoleBinding, role: Role::Operator, vms: team)]
}

fn create_red() -> Kind {
    let user = message!(User, name: "ann", roles: operator_of("team=red"));
    Kind::CreateUser(message!(CreateUserRequest, user: user))
}

fn clone_with(options: CopyOptions) -> Kind {
    Kind::CloneVm(message!(CloneVmRequest, vm: "vm1", clone: "test", copy_options: options))
}

#[test]
fn labels_and_addresses_change_what_the_firewall_allows() {
    let mut c = cluster();
    let (allowed, dropped) = ((ConnectionsAllowed, "vm/other"), (ConnectionsDropped, "vm/other"));
    let readdress = |ip: &str| set_nic("other", |asked| asked.ip = Some(ip.into()));
    expect(&mut c, label("other", "rack=a"), &[]);
    assert!(expect(&mut c, set_tier("other", "app"), &[allowed]).contains("policy db gains a peer"));
    expect(&mut c, readdress("10.9.0.61"), &[]);
    expect(&mut c, set_tier("other", "db"), &[dropped]);
    assert!(expect(&mut c, set_tier("other", "none"), &[allowed]).contains("policy db no longer applies"));
    expect(&mut c, readdress("10.9.0.99"), &[allowed]);
    expect(&mut c, readdress("10.9.0.61"), &[dropped]);
    let declare = |vm: &str| set_nic(vm, |asked| asked.addresses = list(&["10.9.0.200"]));
    expect(
        &mut c,
        declare("vm1"),
        &[(ConnectionsAllowed, "vm/vm1"), (ConnectionsAllowed, "vm/db")],
    );
    expect(&mut c, declare("other"), &[allowed]);
    let idle = (PolicySelectsNoVm, "firewall/db");
    expect(
        &mut c,
        set_tier("db", "bd"),
        &[(ConnectionsAllowed, "vm/db"), idle],
    );
}

#[test]
fn a_policy_that_another_one_overrides_says_so() {
    let mut c = cluster();
    let jail = FirewallPolicy {
        vms: "jail=yes".into(),
        ..tier_policy("jail", &[])
    };
    expect(
        &mut c,
        create_policy(jail),
        &[(PolicySelectsNoVm, "firewall/jail")],
    );
    let message = expect(&mut c, label("db", "jail=yes"), &[(PolicyOverridden, "vm/db")]);
    assert!(
        message.contains("policy db allows inbound connections that jail leaves out"),
        "{message}"
    );
    expect(&mut c, label("db", "rack=a"), &[]);
    let overlap = message!(FirewallOverlap, policy: "db", vm_count: 1_u32);
    assert_eq!(
        read(&c, "jail", &Permissions::of_certificate()).also_allowed,
        [overlap]
    );
    let narrower = FirewallPolicy {
        name: "narrow".into(),
        ..tier_policy("db", &["tcp/5432 env=prod,tier=app"])
    };
    let message = expect(&mut c, create_policy(narrower), &[(PolicyOverridden, "vm/db")]);
    assert!(
        message.contains("policy db allows inbound connections that narrow leaves out"),
        "{message}"
    );
}

#[test]
fn a_peer_that_another_team_can_pose_as_is_reported_only_to_the_cluster() {
    let mut c = cluster();
    let warned = (PeerImpersonable, "firewall/db");
    expect(&mut c, create_red(), &[]);
    expect(&mut c, label("other", "team=red"), &[]);
    let message = expect(
        &mut c,
        set_tier("other", "app"),
        &[(ConnectionsAllowed, "vm/other"), warned],
    );
    assert!(
        message.contains("the team team=red can pose as the peer tier=app"),
        "{message}"
    );
    expect(&mut c, label("other", "rack=a"), &[]);
    assert_eq!(read(&c, "db", &Permissions::of_certificate()).warnings.len(), 1);
    let viewer = [message!(RoleBinding, role: Role::Viewer, vms: "tier=db")];
    assert!(
        read(&c, "db", &Permissions::new(&viewer, &[]))
            .warnings
            .is_empty()
    );
    c.ok(label("db", "team=red"));
    assert!(read(&c, "db", &Permissions::of_certificate()).warnings.is_empty());
}

#[test]
fn a_teams_first_address_in_a_peers_block_is_reported() {
    let mut c = cluster();
    c.ok(create_red());
    c.ok(label("other", "team=red"));
    c.ok(create_policy(tier_policy("cache", &["tcp/6379 10.9.0.128/28"])));
    c.ok(set_tier("db", "cache"));
    let readdress = |ip: &str| set_nic("other", |asked| asked.ip = Some(ip.into()));
    let mut create = create_with_nics("late", &["nat,ip=10.9.0.131"]);
    if let Kind::CreateVm(asked) = &mut create {
        asked.spec.as_mut().unwrap().labels = labels(&["team=red"]);
    }
    assert!(!warns(&mut c, readdress("10.9.0.61")));
    assert!(warns(&mut c.clone(), create.clone()));
    assert!(warns(&mut c, readdress("10.9.0.130")));
    assert!(!warns(&mut c, create));
}

#[test]
fn a_team_that_is_given_a_vm_with_a_peers_address_is_reported() {
    for (ip, declared) in [("10.9.0.99", None), ("10.9.0.61", Some("10.9.0.99"))] {
        let mut c = cluster();
        c.ok(create_red());
        c.ok(label("other", "team=red"));
        c.ok(create_with_nics("late", &[&format!("nat,ip={ip}")]));
        if let Some(address) = declared {
            c.ok(set_nic("late", |asked| asked.addresses = list(&[address])));
        }
        assert!(warns(&mut c, label("late", "team=red")), "{ip}");
    }
}

#[test]
fn a_team_that_no_longer_has_all_vms_of_a_policy_is_reported() {
    let mut c = cluster();
    c.ok(create_red());
    c.ok(label("db", "team=red"));
    c.ok(label("other", "team=red"));
    assert!(!warns(&mut c, set_tier("other", "app")));
    c.ok(create_with_nics("late", &["nat,ip=10.9.0.61"]));
    assert!(warns(&mut c, set_tier("late", "db")));
}

#[test]
fn an_ordinary_change_of_address_does_not_visit_the_vms_of_teams() {
    const VMS: u64 = 100;
    let mut c = cluster();
    c.ok(label("other", "team=red"));
    for number in 0..VMS {
        let spec = Some(v1::VmSpec {
            labels: labels(&["team=red"]),
            ..vm_spec(&format!("red{number}"))
        });
        c.ok(Kind::CreateVm(v1::CreateVm { spec, start: false }));
    }
    let cost = |mut c: Cluster| {
        let before = rows_visited();
        c.ok(set_nic("other", |asked| asked.ip = Some("10.9.0.61".into())));
        rows_visited() - before
    };
    let without_role = cost(c.clone());
    c.ok(create_red());
    let with_role = cost(c);
    assert!(with_role < without_role + VMS, "{with_role}, {without_role}");
}

#[test]
fn unchecked_source_addresses_let_a_team_pose_as_a_peer() {
    let checked = message!(Network, subnet: "10.8.0.0/24");
    for (network, peer, reason) in [
        (checked.clone(), "10.8.0.99", None),
        (checked.clone(), "0.0.0.0/0", None),
        (checked.clone(), "10.8.0.0/25", Some("has such an address")),
        (checked.clone(), "fd00::1", Some("choose their IPv6 addresses")),
        (v1::Network::default(), "10.8.0.99", Some("has no subnet")),
        (
            v1::Network {
                allow_vlan_tags: true,
                ..checked.clone()
            },
            "10.8.0.99",
            Some("allows VLAN tags"),
        ),
        (
            v1::Network {
                allow_spoofing: true,
                ..checked
            },
            "10.8.0.99",
            Some("allows spoofing"),
        ),
    ] {
        let mut c = cluster_at(FEATURE_LEVEL, |_| ());
        let network = v1::Network {
            name: "lan".into(),
            ..network
        };
        c.ok(Kind::CreateNetwork(message!(CreateNetwork, network: network)));
        c.ok(create_red());
        for (vm, own) in [("db", "tier=db"), ("other", "team=red")] {
            c.ok(create_with_nics(vm, &["lan"]));
            c.ok(label(vm, own));
        }
        let effects = c
            .ok(create_policy(tier_policy("db", &[&format!("any {peer}")])))
            .side_effects;
        let warning = effects.iter().find(|effect| effect.kind() == PeerImpersonable);
        let has_reason = warning.map(|effect| effect.message.contains(reason.unwrap_or_default()));
        assert_eq!(has_reason, reason.map(|_| true), "{peer}: {effects:?}");
    }
}

#[test]
fn publishing_a_network_warns_before_the_team_has_a_vm_there() {
    let mut c = cluster_at(FEATURE_LEVEL, |_| ());
    let network = message!(Network, name: "lan");
    c.ok(Kind::CreateNetwork(message!(CreateNetwork, network: network)));
    c.ok(create_red());
    c.ok(create_with_nics("db", &["lan"]));
    c.ok(set_tier("db", "db"));
    let policy = create_policy(tier_policy("db", &["any 10.8.0.99"]));
    expect(&mut c, policy, &[(ConnectionsDropped, "vm/db")]);
    expect(&mut c, publish("network/lan", &["team=blue"]), &[]);
    let warned = (PeerImpersonable, "firewall/db");
    let message = expect(&mut c, publish("network/lan", &["team=red"]), &[warned]);
    assert!(
        message.contains("team=red can pose as the peer 10.8.0.99"),
        "{message}"
    );
}

#[test]
fn labels_policies_and_exclusions_begin_and_end_backups() {
    let mut c = cluster();
    c.ok(add_store(|_, _| ()));
    let policy = |name: &str, own: &str| {
        set_policy(|policy| (policy.name, policy.labels) = (name.into(), labels(&[own])))
    };
    expect(
        &mut c,
        policy("typo", "env=prdo"),
        &[(PolicySelectsNoVm, "backup-policy/typo")],
    );
    expect(&mut c, policy("nightly", "env=prod"), &[(BackupsBegin, "vm/vm1")]);
    expect(&mut c, label("other", "env=prod"), &[(BackupsBegin, "vm/other")]);
    let message = expect(&mut c, label("other", "env=test"), &[(BackupsEnd, "vm/other")]);
    assert!(
        message.contains(
            "Policy nightly no longer backs up other, and no other policy does; existing backups stay."
        ),
        "{message}"
    );
    let exclude = Kind::SetVolumeBackup(message!(SetVolumeBackupRequest, name: "data", excluded: true));
    assert!(expect(&mut c, exclude, &[(BackupsEnd, "vm/vm1")]).contains("excluded volume data"));
    expect(&mut c, label("vm1", "rack=a"), &[]);
}

#[test]
fn a_copy_names_its_rights_or_leaves_them_out() {
    let rights = vec![(ConnectionsAllowed, "vm/test".to_owned())];
    for (options, kept, effects) in [
        (
            message!(CopyOptions, link_down: true),
            &["env=prod", "tier=app"][..],
            rights,
        ),
        (
            message!(CopyOptions, omit_labels: labels(&["tier"])),
            &["env=prod"][..],
            Vec::new(),
        ),
        (message!(CopyOptions, omit_all_labels: true), &[][..], Vec::new()),
    ] {
        for is_backup in [false, true] {
            let mut c = cluster();
            c.ok(add_store(|_, _| ()));
            let source = backed_up(&mut c, "vm1");
            let kind = match is_backup {
                true => restore_backup(&source, |asked| {
                    (asked.new_name, asked.copy_options) = ("test".into(), Some(options.clone()))
                }),
                false => clone_with(options.clone()),
            };
            let id = c.ok(kind).operation;
            settle(&mut c);
            assert_eq!(labels_of(c.vm("test")), labels(kept));
            assert_eq!(brief(&operation(&c, &id).side_effects), effects, "{options:?}");
            let nics = &c.vm("test").spec.as_ref().unwrap().nics;
            assert_eq!(nics.last().unwrap().link_down, options.link_down);
        }
    }
}

#[test]
fn a_later_step_reports_a_copy_that_has_lost_its_filter() {
    for (omitted, expected) in [("tier", &["vm/test"][..]), ("env", &[][..])] {
        for is_backup in [false, true] {
            let mut c = cluster_at(FEATURE_LEVEL, |spec| {
                spec.labels = labels(&["env=prod", "tier=app"])
            });
            c.ok(add_store(|_, _| ()));
            let source = backed_up(&mut c, "vm1");
            c.ok(create_policy(tier_policy("app", &[])));
            let options = message!(CopyOptions, omit_labels: labels(&[omitted]));
            let response = c.ok(match is_backup {
                true => restore_backup(&source, |asked| {
                    (asked.new_name, asked.copy_options) = ("test".into(), Some(options))
                }),
                false => clone_with(options),
            });
            assert!(brief(&response.side_effects).is_empty(), "{response:?}");
            settle(&mut c);
            let effects = operation(&c, &response.operation).side_effects;
            let is_open = |effect: &&SideEffect| effect.message.contains("policy app no longer applies");
            let open = effects.iter().filter(is_open).flat_map(|effect| &effect.subjects);
            assert_eq!(Vec::from_iter(open.map(String::as_str)), expected, "{effects:?}");
        }
    }
}

#[test]
fn name_resolution_changes_what_outbound_rules_filter() {
    let mut c = cluster();
    let mut policy = tier_policy("app", &["tcp/5432"]);
    policy.outbound = policy.inbound.take();
    c.ok(create_policy(policy));
    let resolve = |on: bool| set("nat", |asked| asked.resolves_names = Some(on));
    expect(&mut c, resolve(false), &[(ConnectionsDropped, "vm/vm1")]);
    expect(&mut c, resolve(true), &[(ConnectionsAllowed, "vm/vm1")]);
}

#[test]
fn copy_options_need_a_new_vm_and_known_labels() {
    let mut c = cluster();
    let fault = c.fault(clone_with(message!(CopyOptions, omit_labels: labels(&["teir"]))));
    assert!(
        fault
            .message
            .ends_with("no label \"teir\"; its labels are env=prod, tier=app"),
        "{fault}"
    );
    c.ok(add_store(|_, _| ()));
    let source = backed_up(&mut c, "vm1");
    let in_place = restore_backup(&source, |asked| {
        asked.copy_options = Some(message!(CopyOptions, link_down: true))
    });
    assert_eq!(c.fault(in_place).field, "link_down");
}

#[test]
fn a_teams_copy_keeps_its_team_and_its_firewall_policies() {
    let (mut c, token) = with_team();
    c.ok(update("vm1", |change| {
        change.set_labels = labels(&["env=prod", "tier=app"])
    }));
    c.ok(create_policy(tier_policy("app", &["any env=prod"])));
    for (key, words) in [
        ("team", "label of your team, team=web"),
        ("tier", "would leave it"),
    ] {
        let kind = clone_with(message!(CopyOptions, omit_labels: labels(&[key])));
        let fault = by_ada(&mut c, &token, kind).unwrap_err();
        assert!(
            fault.code == Code::Denied && fault.message.contains(words),
            "{fault}"
        );
    }
    c.ok(set_tier("vm1", "other"));
    by_ada(
        &mut c,
        &token,
        clone_with(message!(CopyOptions, omit_all_labels: true)),
    )
    .unwrap();
    settle(&mut c);
    assert_eq!(labels_of(c.vm("test")), ["team=web"]);
}

#[test]
fn a_host_that_drops_a_vms_traffic_is_chosen_last() {
    let mut c = cluster();
    c.ok(create("offline"));
    let best = |c: &Cluster, vm: &str| {
        let mut hosts = placement::explain(&c.state, vm).unwrap().hosts.into_iter();
        let fit = hosts.find(|fit| fit.best).unwrap();
        format!("{} {}", fit.host, fit.blocked_network)
    };
    let lan = message!(DroppedTraffic, networks: labels(&["lan"]));
    let tunnels = message!(DroppedTraffic, tunnels: true);
    for (host, dropped, expected) in [
        ("host2", &lan, "host2 "),
        ("host2", &tunnels, "host3 "),
        ("host3", &tunnels, "host1 "),
        ("host1", &tunnels, "host2 nat"),
    ] {
        c.ok(Kind::RegisterHost(HostSpec {
            dropped_traffic: Some(dropped.clone()),
            ..able_host(host)
        }));
        assert_eq!(best(&c, "db"), expected);
        assert_eq!(best(&c, "offline"), "host2 ");
    }
}
