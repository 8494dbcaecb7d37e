//! Who gets room first, in which order VMs return after a power cut, and autostart.

use drover_proto::Code;
use drover_proto::v1::VmPriority::{High, Low, Normal};
use drover_proto::v1::command::Kind;
use drover_proto::v1::{
    BeginGracePeriod, EndGracePeriod, PlacementRule, PlacementRuleKind, UpdateSettingsRequest, VmState,
};
use drover_state::limits::BOOT_WAIT_MS;

use crate::common::*;

fn cut_power(c: &mut Cluster, returning: &[&str]) {
    c.ok(Kind::BeginGracePeriod(BeginGracePeriod { lost: 3, hosts: 3 }));
    for host in ["host1", "host2", "host3"] {
        c.ok(host_down(host));
    }
    returning.iter().for_each(|host| c.reboot_host(host));
}

fn end_grace_period(c: &mut Cluster) {
    let id = c.state.grace_period().unwrap();
    c.ok(Kind::EndGracePeriod(EndGracePeriod { id }));
}

fn join(c: &mut Cluster, vm: &str, kind: PlacementRuleKind) {
    let rule = PlacementRule {
        kind: kind.into(),
        name: "group".into(),
        preferred: false,
    };
    c.ok(update(vm, |vm| vm.rules = vec![rule]));
}

/// `low`, `normal` and `high` run with autostart on host1, host2 and host3. The start delay is 30 s.
fn with_start_delay() -> Cluster {
    let mut c = Cluster::with_hosts(&[1_024; 3]);
    c.ok(Kind::UpdateSettings(UpdateSettingsRequest {
        start_delay_ms: Some(30_000),
        ..Default::default()
    }));
    for (name, host, priority) in [
        ("low", "host1", Low),
        ("normal", "host2", Normal),
        ("high", "host3", High),
    ] {
        c.run_new(name, host, 256, priority);
        c.never_restart(name, true);
    }
    c
}

#[test]
fn a_lost_vm_reserves_room_against_lower_priorities_during_the_grace_period() {
    let mut c = Cluster::with_hosts(&[1_024; 3]);
    for (name, host, priority) in [
        ("low1", "host1", Low),
        ("low2", "host2", Low),
        ("high", "host3", High),
    ] {
        c.run_new(name, host, 600, priority);
    }
    cut_power(&mut c, &["host1", "host2"]);
    for name in ["low1", "low2"] {
        c.ok(pending(name, "restart"));
    }
    assert_eq!(c.serve_queue(&[]), ["low1:start_order", "low2:no_host_fits"]);
    end_grace_period(&mut c);
    assert_eq!(
        c.serve_queue(&[]),
        ["high@host1", "low1@host2", "low2:no_host_fits"]
    );
}

#[test]
fn a_vm_on_a_silent_host_reserves_room_until_the_host_answers() {
    let mut c = Cluster::with_hosts(&[1_024; 2]);
    c.run_new("high", "host1", 900, High);
    c.ok(create("new"));
    assert!(c.serve_queue(&["host1"]).is_empty());
    assert_eq!(c.serve_queue(&[]), ["new@host2"]);
}

#[test]
fn a_vm_that_fits_nowhere_blocks_no_lower_priority() {
    let mut c = Cluster::with_hosts(&[2_048, 512]);
    c.run_new("high", "host1", 900, High);
    c.run_new("low", "host1", 256, Low);
    c.ok(host_down("host1"));
    assert_eq!(c.serve_queue(&[]), ["low@host2", "high:no_host_fits"]);
}

#[test]
fn an_affinity_group_fails_over_to_a_host_with_room_for_all_members() {
    let mut c = Cluster::with_hosts(&[1_024, 700, 4_096]);
    c.run_new("resident", "host3", 3_000, Normal);
    for name in ["a", "b"] {
        c.run_new(name, "host1", 400, Normal);
        join(&mut c, name, PlacementRuleKind::Affinity);
    }
    c.ok(host_down("host1"));
    assert_eq!(c.serve_queue(&[]), ["a@host3", "b@host3"]);
}

#[test]
fn a_vm_keeps_its_only_host_if_others_of_its_priority_can_go_elsewhere() {
    let mut c = Cluster::with_hosts(&[2_048, 1_024, 1_024]);
    for (name, host, memory_mib) in [
        ("free", "host1", 700),
        ("bound", "host1", 600),
        ("twin", "host3", 16),
    ] {
        c.run_new(name, host, memory_mib, Normal);
    }
    for name in ["bound", "twin"] {
        join(&mut c, name, PlacementRuleKind::AntiAffinity);
    }
    c.ok(host_down("host1"));
    assert_eq!(c.serve_queue(&[]), ["bound@host2", "free@host3"]);
}

#[test]
fn priorities_return_to_their_hosts_one_start_delay_apart() {
    let mut c = with_start_delay();
    cut_power(&mut c, &["host1", "host2", "host3"]);
    end_grace_period(&mut c);
    assert_eq!(
        c.serve_queue(&[]),
        ["high@host3", "normal:start_order", "low:start_order"]
    );
    c.now_ms += 29_999;
    assert_eq!(c.serve_queue(&[]), ["normal:start_order", "low:start_order"]);
    c.now_ms += 1;
    assert_eq!(c.serve_queue(&[]), ["normal@host2", "low:start_order"]);
    c.now_ms += 30_000;
    assert_eq!(c.serve_queue(&[]), ["low@host1"]);
}

#[test]
fn lower_priorities_wait_for_a_missing_host_only_for_a_while() {
    let mut c = with_start_delay();
    cut_power(&mut c, &["host1", "host2"]);
    end_grace_period(&mut c);
    assert_eq!(c.serve_queue(&[]), ["normal:start_order", "low:start_order"]);
    c.now_ms += BOOT_WAIT_MS;
    assert_eq!(c.serve_queue(&[]), ["normal@host2", "low:start_order"]);
    assert_eq!(
        c.vm("high").state(),
        VmState::Unknown,
        "without a lease it may still be running"
    );
}

#[test]
fn autostart_brings_back_only_vms_that_ran_until_the_reboot() {
    let mut c = Cluster::with_hosts(&[1_024]);
    for name in ["auto", "crashed", "manual", "stopped"] {
        c.run_new(name, "host1", 64, Normal);
        c.never_restart(name, name != "manual");
    }
    c.ok(report_failure("host1", "crashed", 1, Code::VmmDied));
    c.ok(stop("stopped"));
    c.reboot_host("host1");
    assert_eq!(c.serve_queue(&[]), ["auto@host1"]);
    for name in ["crashed", "manual"] {
        assert_eq!(c.refused(pending(name, "restart")), Code::VmState);
    }
}

#[test]
fn a_vm_with_autostart_retries_while_its_disk_is_locked() {
    let mut c = with_start_delay();
    c.reboot_host("host3");
    c.serve_queue(&[]);
    c.ok(report_failure("host3", "high", 2, Code::DiskLocked));
    assert!(c.vm("high").next_start_ms > c.now_ms);
    c.ok(pending("high", "waits for its disk"));
}

#[test]
fn a_users_start_skips_the_start_delay() {
    let mut c = with_start_delay();
    cut_power(&mut c, &["host1", "host2", "host3"]);
    c.ok(start("low"));
    assert_eq!(
        c.serve_queue(&[]),
        ["high@host3", "low@host1", "normal:start_order"]
    );
}
