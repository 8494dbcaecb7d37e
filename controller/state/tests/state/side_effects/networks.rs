//! Tests the side effects on port forwards, gateways and addresses, and the record of addresses that guests do not use yet.

use drover_proto::v1::command::Kind;
use drover_proto::v1::{
    CommandResponse, DetachNic, RemovePortForwardRequest, RenameVmRequest, SideEffectKind, VmDevice,
    VmDevices, VmState,
};

use crate::common::*;
use crate::networks::gateway_choice::{cluster, drain};
use crate::networks::nat_options::{self, float, set};
use crate::networks::nic_options::{list, set_nic};

/// The subjects and the message of the only effect of this kind.
pub fn effect(response: &CommandResponse, kind: SideEffectKind) -> String {
    let found = Vec::from_iter(
        response
            .side_effects
            .iter()
            .filter(|effect| effect.kind() == kind),
    );
    assert_eq!(found.len(), 1, "{kind:?} in {:?}", response.side_effects);
    format!("{}: {}", found[0].subjects.join(" "), found[0].message)
}

fn running() -> Cluster {
    let mut c = cluster();
    c.ok(start("web"));
    c.run("web", "host2");
    c
}

fn set_ip(ip: &str) -> Kind {
    set_nic("web", |asked| {
        (asked.nic, asked.ip) = ("nat0".into(), Some(ip.into()))
    })
}

fn declare(addresses: &[&str]) -> Kind {
    set_nic("web", |asked| {
        (asked.nic, asked.addresses) = ("nat0".into(), list(addresses))
    })
}

#[test]
fn deletion_of_a_running_vm_reports_its_forwards_at_once() {
    let mut c = running();
    assert_eq!(
        effect(&c.ok(delete("web")), SideEffectKind::ForwardDeleted),
        "forward/nat0/tcp/8443: Port forwards are deleted: tcp/8443 of nat0 (to port 443)."
    );
    assert!(c.vm("web").deleting && c.state.published_ports_of("web").is_empty());
}

#[test]
fn command_that_names_a_forward_has_no_effect() {
    let mut c = cluster();
    let remove = Kind::RemovePortForward(RemovePortForwardRequest {
        network: "nat0".into(),
        port: 8443,
        ..Default::default()
    });
    for step in [nat_options::forward("nat0", true, 8443), remove] {
        assert_eq!(c.ok(step).side_effects, []);
    }
}

#[test]
fn rename_reports_the_forward_and_the_lost_name() {
    let renamed = cluster().ok(Kind::RenameVm(RenameVmRequest {
        name: "web".into(),
        new_name: "www".into(),
        ..Default::default()
    }));
    assert!(effect(&renamed, SideEffectKind::ForwardChanged).contains("(now to www at 10.9.0.2)"));
    assert!(effect(&renamed, SideEffectKind::AddressWithdrawn).contains("www (formerly web)"));
}

#[test]
fn detach_closes_the_forward_before_the_guest_releases_the_nic() {
    let mut c = running();
    let detached = c.ok(Kind::DetachNic(DetachNic {
        vm: "web".into(),
        nic: "nat0".into(),
    }));
    assert!(effect(&detached, SideEffectKind::ForwardChanged).contains("lead nowhere: tcp/8443 of nat0"));
    assert_eq!(
        drover_state::desired(&c.state, "host1").gateways[0].forwards[0].vm_address,
        ""
    );
}

#[test]
fn drain_and_floating_address_report_where_forwards_move() {
    let mut c = cluster();
    let address = |c: &Cluster| c.state.published_ports_of("web").remove(0).address;
    let drained = c.ok(drain("host1"));
    assert_eq!(
        effect(&drained, SideEffectKind::ForwardMoved),
        "forward/nat0/tcp/8443: Port forwards move to another address: tcp/8443 of nat0 (from host1 to host3). `ctl network set nat0 --floating-address IP` gives clients one address."
    );
    assert!(
        effect(&drained, SideEffectKind::GatewayMoved).ends_with("`ctl host restore host1` brings it back.")
    );
    assert_eq!(address(&c), host_spec("host3").vxlan);
    let floated = c.ok(float("nat0", "192.0.2.50"));
    assert!(effect(&floated, SideEffectKind::ForwardMoved).ends_with("(from host3 to 192.0.2.50)."));
    assert_eq!(address(&c), "192.0.2.50");
}

#[test]
fn new_address_is_pending_until_the_guest_uses_it() {
    let mut c = running();
    let message = effect(&c.ok(set_ip("10.9.0.77")), SideEffectKind::AddressPending);
    assert!(
        message.contains("uses 10.9.0.77 in nat0 instead of 10.9.0.2 in nat0"),
        "{message}"
    );
    for (seen, is_pending) in [("10.9.0.2", true), ("10.9.0.77", false), ("10.9.0.2", false)] {
        let Kind::ReportVm(mut news) = report("host2", "web", c.epoch("web"), VmState::Running) else {
            unreachable!()
        };
        let device = VmDevice {
            slot: 1,
            mac: c.vm("web").spec.as_ref().unwrap().nics[0].mac.clone(),
            addresses: vec![seen.into()],
            ..Default::default()
        };
        news.devices = Some(VmDevices {
            devices: vec![device],
            ..Default::default()
        });
        c.ok(Kind::ReportVm(news));
        assert_eq!(c.vm("web").awaits_address("10.9.0.77"), is_pending);
        assert_eq!(
            c.state.networks_with_users()[0].forwards[0].address_pending,
            is_pending
        );
    }
}

#[test]
fn no_address_is_pending_for_a_new_vm_or_below_feature_level_4() {
    let mut old = nat_options::cluster();
    old.ok(start("web"));
    old.run("web", "host2");
    for mut c in [cluster(), old] {
        c.ok(set_ip("10.9.0.77"));
        assert!(c.vm("web").pending_addresses.is_empty());
    }
}

#[test]
fn replaced_list_names_the_withdrawn_addresses() {
    let mut c = cluster();
    c.ok(declare(&["10.9.0.200", "10.9.0.250"]));
    let message = effect(
        &c.ok(declare(&["10.9.0.248/29"])),
        SideEffectKind::AddressWithdrawn,
    );
    assert!(
        message.starts_with("vm/web: VMs lose addresses that they had: web (10.9.0.200)."),
        "{message}"
    );
}

#[test]
fn address_with_a_prefix_proposes_the_single_address_first() {
    for (mut c, words) in [
        (cluster(), "write 10.9.0.9 for"),
        (nat_options::cluster(), "write 10.9.0.0/24 for"),
    ] {
        let fault = c.fault(declare(&["10.9.0.9/24"]));
        assert!(
            fault.message.contains(words) && fault.field == "addresses",
            "{fault}"
        );
    }
}

#[test]
fn network_change_names_the_vms_that_it_does_not_reach() {
    let mut c = running();
    let excluded = c.ok(set("nat0", |asked| asked.excluded = list(&["10.9.0.2"])));
    assert!(effect(&excluded, SideEffectKind::AddressPending).contains("web (10.9.0.2 in nat0)"));
    let servers = |ip: &str| set("nat0", |asked| asked.dns = list(&[ip]));
    assert_eq!(c.ok(servers("10.0.0.54")).side_effects, []);
    let unnamed = c.ok(set("nat0", |asked| asked.resolves_names = Some(false)));
    assert!(effect(&unnamed, SideEffectKind::AddressWithdrawn).starts_with("vm/web:"));
    assert!(effect(&unnamed, SideEffectKind::AddressPending).contains("name servers"));
    assert!(effect(&c.ok(servers("10.0.0.55")), SideEffectKind::AddressPending).contains("name servers"));
}
