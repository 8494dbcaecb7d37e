//! Tests NIC setting changes, and host bridges configured through the cluster.

use drover_proto::Code;
use drover_proto::v1::command::Kind;
use drover_proto::v1::{
    AttachNic, HostBridge, HostSpec, SetHostBridgesRequest, SetNicRequest, SnapshotUpdate, TextList, VmNic,
};
use drover_state::desired;
use drover_state::levels::{NETWORK_OPTIONS, level_of};

use crate::backups::support::{backed_up, backup_host, end_job, halt, restore_as, restore_backup, with_vm};
use crate::common::*;

const VRRP_MAC: &str = "00:00:5e:00:01:01";

pub fn list(values: &[&str]) -> Option<TextList> {
    Some(TextList {
        values: values.iter().map(ToString::to_string).collect(),
    })
}

pub fn set_nic(vm: &str, change: impl FnOnce(&mut SetNicRequest)) -> Kind {
    let mut asked = SetNicRequest {
        vm: vm.into(),
        ..SetNicRequest::default()
    };
    change(&mut asked);
    Kind::SetNic(asked)
}

fn declare(vm: &str, address: &str) -> Kind {
    set_nic(vm, |asked| asked.addresses = list(&[address]))
}

fn new_host(name: &str) -> HostSpec {
    HostSpec {
        supports_network_options: true,
        ..backup_host(name)
    }
}

/// A cluster in which vm1 runs on host1 with the address 10.1.0.77. The agent of host3 is old.
fn cluster() -> Cluster {
    let mut c = with_vm();
    for name in ["host1", "host2"] {
        c.ok(Kind::RegisterHost(new_host(name)));
    }
    c
}

fn nic<'a>(c: &'a Cluster, vm: &str) -> &'a VmNic {
    c.vm(vm).spec.as_ref().unwrap().nics.last().unwrap()
}

#[test]
fn nic_options_are_validated_and_normalized() {
    let mut c = cluster();
    let addresses = vec!["FD00::1".into(), "10.1.0.9/32".into(), "10.1.0.9".into()];
    for (kind, field) in [
        (declare("vm1", "10.1.0.9/33"), "addresses"),
        (
            set_nic("vm1", |asked| asked.macs = list(&["ff:ff:ff:ff:ff:ff"])),
            "macs",
        ),
        (set_nic("vm1", |asked| asked.vlans = list(&["4095"])), "vlans"),
        (set_nic("vm1", |asked| asked.vlans = list(&["1"; 17])), "vlans"),
        (
            set_nic("vm1", |asked| asked.network = Some("none".into())),
            "network",
        ),
    ] {
        assert_eq!(c.fault(kind).field, field);
    }
    let attach = Kind::AttachNic(AttachNic {
        vm: "vm1".into(),
        nic: Some(VmNic {
            network: "net".into(),
            addresses,
            ..VmNic::default()
        }),
    });
    assert_eq!(level_of(&attach), NETWORK_OPTIONS);
    c.ok(attach);
    assert_eq!(nic(&c, "vm1").addresses, ["10.1.0.9", "fd00::1"]);
    assert_eq!(c.fault(declare("vm1", "10.1.0.9")).field, "nic");
}

#[test]
fn declared_addresses_can_be_shared_but_are_never_assigned() {
    let mut c = cluster();
    let share = |vm| {
        set_nic(vm, |asked| {
            (asked.addresses, asked.macs) = (list(&["10.1.0.2/31"]), list(&[VRRP_MAC]))
        })
    };
    c.ok(share("vm1"));
    c.ok(create_with_nics("vm2", &["net"]));
    assert_eq!(nic(&c, "vm2").ip, "10.1.0.4");
    c.ok(share("vm2"));
    let mac = nic(&c, "vm1").mac.clone();
    for kind in [
        create_with_nics("vm3", &["net,ip=10.1.0.3"]),
        create_with_nics("vm3", &[&format!("net,mac={VRRP_MAC}")]),
        declare("vm2", "10.1.0.77"),
        set_nic("vm2", |asked| asked.macs = list(&[&mac])),
    ] {
        assert_eq!(c.refused(kind), Code::AddressInUse);
    }
    c.ok(declare("vm2", "0.0.0.0/0"));
    c.ok(create_with_nics("vm3", &["net"]));
    assert_eq!(nic(&c, "vm3").ip, "10.1.0.5", "a router reserves nothing");
}

#[test]
fn running_nic_can_switch_only_to_a_network_with_the_same_mtu() {
    let mut c = cluster();
    c.ok(create_network("other", 6, "10.2.0.0/24"));
    c.ok(create_network("lan", 0, ""));
    let to = |network: &str| set_nic("vm1", |asked| asked.network = Some(network.into()));
    let expected = VmNic {
        network: "other".into(),
        ip: "10.2.0.2".into(),
        ..nic(&c, "vm1").clone()
    };
    c.ok(to("other"));
    assert_eq!(*nic(&c, "vm1"), expected);
    assert!(c.fault(to("lan")).message.contains("MTU of 1500"));
    halt(&mut c, "vm1");
    c.ok(to("lan"));
    assert_eq!(nic(&c, "vm1").ip, "");
}

#[test]
fn a_nic_does_not_change_during_a_snapshot_or_a_migration() {
    let mut c = cluster();
    c.ok(take("vm1", ""));
    assert_eq!(c.refused(declare("vm1", "10.1.0.9")), Code::SnapshotActive);
    c.ok(news("host1", "s1", 1, SnapshotUpdate::Done));
    c.copying("vm1", "host2");
    assert_eq!(c.refused(declare("vm1", "10.1.0.9")), Code::MigrationActive);
}

#[test]
fn nic_options_are_rejected_on_host_with_old_agent() {
    let mut c = cluster();
    let down = |vm| set_nic(vm, |asked| asked.link_down = Some(true));
    c.ok(down("vm1"));
    c.ok(create_with_nics("vm2", &["net"]));
    c.run("vm2", "host3");
    for kind in [plan("vm1", "host3"), down("vm2")] {
        let fault = c.fault(kind);
        assert!(fault.message.contains("agent too old"), "{fault}");
    }
}

#[test]
fn extra_nic_addresses_are_kept_on_restore_but_not_cloned() {
    let mut c = cluster();
    c.ok(declare("vm1", "10.1.0.8"));
    c.ok(take("vm1", ""));
    c.ok(news("host1", "s1", 1, SnapshotUpdate::Done));
    let source = backed_up(&mut c, "vm1");
    c.ok(set_nic("vm1", |asked| {
        (asked.addresses, asked.vlans) = (list(&["10.1.0.9"]), list(&["10"]))
    }));
    halt(&mut c, "vm1");
    for (kind, is_job, vm, addresses) in [
        (restore("vm1", "s1", ""), false, "vm1", "10.1.0.9"),
        (clone_anew("vm1", "s1", "copy"), false, "copy", ""),
        (restore_backup(&source, |_| ()), true, "vm1", "10.1.0.9"),
        (restore_as(&source, "copy"), true, "copy", ""),
    ] {
        let mut c = c.clone();
        c.ok(kind);
        if is_job {
            end_job(&mut c, None);
        }
        assert_eq!(nic(&c, vm).addresses.concat(), addresses);
        assert_eq!(nic(&c, vm).vlans, ["10"]);
    }
}

#[test]
fn restore_emits_an_event_when_it_reverts_a_nic_address() {
    let mut c = cluster();
    c.ok(take("vm1", ""));
    c.ok(news("host1", "s1", 1, SnapshotUpdate::Done));
    let source = backed_up(&mut c, "vm1");
    c.ok(set_nic("vm1", |asked| asked.ip = Some("10.1.0.78".into())));
    halt(&mut c, "vm1");
    let mut of_backup = c.clone();
    of_backup.ok(restore_backup(&source, |_| ()));
    end_job(&mut of_backup, None);
    c.ok(restore("vm1", "s1", ""));
    c.ok(place("vm1", "host1", 1));
    let number = c.state.vm("vm1").unwrap().restore.as_ref().unwrap().number;
    c.ok(begin("host1", "vm1", 2, number));
    for c in [c, of_backup] {
        let mut events = c.state.events_after(0, 1_000);
        assert!(events.any(|event| {
            event
                .message
                .ends_with("from 10.1.0.78 in net to 10.1.0.77 in net")
        }));
    }
}

#[test]
fn nic_change_and_deleted_vm_restore_events_show_the_new_address() {
    let mut c = cluster();
    let source = backed_up(&mut c, "vm1");
    c.ok(set_nic("vm1", |asked| asked.ip = Some("10.1.0.78".into())));
    let has_event = |c: &Cluster, text: &str| {
        let mut events = c.state.events_after(0, 1_000);
        events.any(|event| event.message.contains(text))
    };
    assert!(has_event(&c, "of vm1: 10.1.0.78 in net, link up"));
    let same_mac = format!("net,mac={}", nic(&c, "vm1").mac);
    halt(&mut c, "vm1");
    c.ok(delete("vm1"));
    for (successor, event) in [
        ("net,ip=10.1.0.77", "of vm1 from 10.1.0.77 in net to 10.1.0."),
        (&same_mac, "gave vm1 another NIC"),
    ] {
        let mut c = c.clone();
        c.ok(create_with_nics("vm2", &[successor]));
        c.ok(restore_backup(&source, |_| ()));
        end_job(&mut c, None);
        assert!(has_event(&c, event), "{event}");
    }
}

/// The command that sets the host's bridge for `network`, or removes it if `interface` is empty.
fn bridge(host: &str, network: &str, interface: &str) -> Kind {
    let mut asked = SetHostBridgesRequest {
        name: host.into(),
        ..Default::default()
    };
    match interface {
        "" => asked.remove.push(network.into()),
        _ => asked.set.push(HostBridge {
            network: network.into(),
            interface: interface.into(),
        }),
    }
    Kind::SetHostBridges(asked)
}

#[test]
fn bridge_is_sent_to_its_host_and_cannot_be_removed_while_in_use() {
    let mut c = cluster();
    c.ok(bridge("host1", "dmz", "br1"));
    assert_eq!(desired(&c.state, "host1").bridges[0].interface, "br1");
    for (network, interface) in [("lan", "br0"), ("lan", ""), ("new", "br1"), ("new", "br 0")] {
        assert_eq!(
            c.refused(bridge("host1", network, interface)),
            Code::InvalidArgument
        );
    }
    assert_eq!(c.refused(bridge("host3", "dmz", "br1")), Code::NetworkUnavailable);
    c.ok(Kind::RegisterHost(HostSpec {
        networks: vec!["dmz".into()],
        ..new_host("host1")
    }));
    c.ok(create_network("dmz", 0, ""));
    c.ok(create_with_nics("vm2", &["dmz"]));
    c.run("vm2", "host1");
    assert_eq!(c.refused(bridge("host1", "dmz", "")), Code::NetworkInUse);
    halt(&mut c, "vm2");
    c.ok(bridge("host1", "dmz", ""));
    assert!(desired(&c.state, "host1").bridges.is_empty());
}

#[test]
fn restore_address_conflict_error_names_conflicting_vm() {
    let mut c = cluster();
    c.ok(take("vm1", ""));
    c.ok(news("host1", "s1", 1, SnapshotUpdate::Done));
    let fault = c.fault(restore("vm1", "s1", "copy"));
    assert!(
        fault
            .message
            .contains("VM vm1; restore a clone with `--new-addresses`"),
        "{fault}"
    );
    let assign = |vm, ip: &str| set_nic(vm, |asked| asked.ip = Some(ip.into()));
    c.ok(assign("vm1", "10.1.0.78"));
    c.ok(create_with_nics("vm2", &["net,ip=10.1.0.77"]));
    halt(&mut c, "vm1");
    let fault = c.fault(restore("vm1", "s1", ""));
    assert!(fault.message.contains("used by VM vm2; give that VM"), "{fault}");
    c.ok(stop("vm2"));
    c.ok(assign("vm2", "10.1.0.79"));
    c.ok(restore("vm1", "s1", ""));
}
