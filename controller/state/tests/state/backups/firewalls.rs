//! Tests that a VM from a backup is filtered in a cluster that lacks its firewall policies.

use drover_proto::firewall::{PEERS_MAX, POLICY_BYTES_MAX};
use drover_proto::v1::command::Kind;
use drover_proto::v1::{
    BackupSource, DeleteFirewallPolicyRequest, FirewallPolicy, HostSpec, SetFirewallPolicyRequest, VmSpec,
};
use drover_state::desired;
use drover_state::levels::SAVED_FIREWALLS;
use prost::Message;

use crate::backups::support::*;
use crate::common::*;
use crate::networks::firewall::{create_policy, set_tier, tier_policy};

fn with_filtering_hosts(mut c: Cluster) -> Cluster {
    for host in ["host1", "host2", "host3"] {
        c.ok(Kind::RegisterHost(HostSpec {
            firewall: "ok".into(),
            ..backup_host(host)
        }));
    }
    c
}

fn db_policy() -> FirewallPolicy {
    tier_policy("db", &["tcp/5432 tier=web"])
}

/// A cluster in which the policies select vm1, and the backup of that VM.
fn backed_up_with(level: u32, policies: Vec<FirewallPolicy>) -> (Cluster, BackupSource) {
    let mut c = with_filtering_hosts(with_vm_at(level));
    c.ok(set_tier("vm1", "db"));
    for policy in policies {
        c.ok(create_policy(policy));
    }
    let source = backed_up(&mut c, "vm1");
    (c, source)
}

/// Restores the backup under this name, and returns the VM's specification and the operation's notes.
fn restore(c: &mut Cluster, source: &BackupSource, name: &str) -> (VmSpec, String) {
    let id = c.ok(restore_as(source, name)).operation;
    end_job(c, None);
    let vm = c.vm(if name.is_empty() { "vm1" } else { name });
    (vm.spec.clone().unwrap(), format!("{:?}", operation(c, &id).notes))
}

fn new_cluster() -> Cluster {
    with_filtering_hosts(empty_cluster("new"))
}

#[test]
fn new_cluster_enforces_the_saved_rules() {
    let (_, source) = backed_up_with(SAVED_FIREWALLS, vec![db_policy()]);
    let mut c = new_cluster();
    let (_, notes) = restore(&mut c, &source, "");
    assert!(notes.contains("the new policy restored-"), "{notes}");
    c.ok(start("vm1"));
    c.run("vm1", "host1");
    let enforced = desired(&c.state, "host1").vms.remove(0).firewall.unwrap();
    assert_eq!((enforced.inbound, enforced.outbound), (db_policy().inbound, None));
}

#[test]
fn recreated_policy_is_not_widened() {
    let (_, source) = backed_up_with(SAVED_FIREWALLS, vec![db_policy()]);
    let mut c = new_cluster();
    c.ok(create_policy(tier_policy("db", &[])));
    let (spec, notes) = restore(&mut c, &source, "");
    assert_eq!(spec.labels, ["tier=db"]);
    assert!(notes.contains("check its policies"), "{notes}");
}

#[test]
fn deleted_policy_does_not_return_in_its_own_cluster() {
    let (mut c, source) = backed_up_with(SAVED_FIREWALLS, vec![db_policy()]);
    c.ok(Kind::DeleteFirewallPolicy(DeleteFirewallPolicyRequest {
        name: "db".into(),
        ..DeleteFirewallPolicyRequest::default()
    }));
    assert_eq!(restore(&mut c, &source, "copy").0.labels, ["tier=db"]);
}

#[test]
fn links_are_down_if_the_restored_policy_no_longer_selects_the_vm() {
    let (_, source) = backed_up_with(SAVED_FIREWALLS, vec![db_policy()]);
    let mut c = new_cluster();
    let (first, _) = restore(&mut c, &source, "first");
    let name = first.labels[0].strip_suffix("=yes").unwrap().to_owned();
    c.ok(Kind::SetFirewallPolicy(SetFirewallPolicyRequest {
        policy: Some(FirewallPolicy {
            name,
            ..tier_policy("other", &[])
        }),
        ..SetFirewallPolicyRequest::default()
    }));
    assert!(restore(&mut c, &source, "second").0.nics[0].link_down);
}

#[test]
fn links_are_down_if_the_rules_are_too_large_to_save() {
    let peers = (0..PEERS_MAX).map(|number| format!(" peer={number:050}"));
    let peers: String = peers.collect();
    let policies = (1..=6).map(|port| FirewallPolicy {
        name: format!("db{port}"),
        ..tier_policy("db", &[&format!("tcp/{port}{peers}")])
    });
    let (_, source) = backed_up_with(SAVED_FIREWALLS, policies.collect());
    assert!(source.encoded_len() < POLICY_BYTES_MAX);
    let (spec, notes) = restore(&mut new_cluster(), &source, "");
    assert!(
        spec.nics[0].link_down && notes.contains("links are down"),
        "{notes}"
    );
}

#[test]
fn previous_level_saves_no_rules() {
    let (_, source) = backed_up_with(SAVED_FIREWALLS - 1, vec![db_policy()]);
    assert_eq!(source.vm.unwrap().firewall, None);
}
