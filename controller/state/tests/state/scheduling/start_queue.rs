//! Tests the start queue: capacity reservation by priority, the start order after a power cut, and autostart.

use std::cell::Cell;
use std::collections::BTreeMap;

use drover_proto::Code;
use drover_proto::v1::VmPriority::{High, Low, Normal};
use drover_proto::v1::command::Kind;
use drover_proto::v1::{
    BeginGracePeriod, CreateVm, EndGracePeriod, PlacementRule, PlacementRuleKind, SetHostBmcRequest,
    UpdateSettingsRequest, VmSpec, VmState,
};
use drover_state::limits::BOOT_WAIT_MS;
use drover_state::start_queue::{self, Situation};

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

/// A cluster in which `low`, `normal` and `high` run with autostart on host1, host2 and host3. The start delay is 30 s.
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
fn lost_vm_reserves_capacity_over_lower_priorities_in_the_grace_period() {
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
fn vm_on_a_silent_host_reserves_capacity_until_the_host_answers() {
    let mut c = Cluster::with_hosts(&[1_024; 2]);
    c.run_new("high", "host1", 900, High);
    c.ok(create("new"));
    assert!(c.serve_queue(&["host1"]).is_empty());
    assert_eq!(c.serve_queue(&[]), ["new@host2"]);
}

#[test]
fn restarting_vm_without_a_lease_reserves_capacity_only_during_bmc_wait() {
    for (has_bmc, expected) in [(true, "new:no_host_fits"), (false, "new@host2")] {
        let mut c = Cluster::with_hosts(&[1_024; 2]);
        let spec = Some(VmSpec {
            memory_mib: 1_000,
            priority: High.into(),
            ..vm_spec("high")
        });
        c.ok(Kind::CreateVm(CreateVm { spec, start: true }));
        c.run("high", "host1");
        if has_bmc {
            c.ok(Kind::SetHostBmc(SetHostBmcRequest {
                name: "host1".into(),
                url: "http://bmc1".into(),
                ..SetHostBmcRequest::default()
            }));
        }
        c.ok(restart_vm("high", true, 0));
        c.ok(host_down("host1"));
        assert!(c.vm("high").without_lease);
        c.ok(create("new"));
        assert_eq!(c.serve_queue(&[]), [expected]);
    }
}

#[test]
fn unplaceable_vm_does_not_block_lower_priority_vms() {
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

/// After a power cut, the affinity group of `first` and `last` has lost its host; `between` has lost its run on host1.
fn with_a_vm_between_two_group_members(host3_mib: u64) -> Cluster {
    let mut c = Cluster::with_hosts(&[1_024, 1_024, host3_mib]);
    c.run_new("between", "host1", 400, Normal);
    c.never_restart("between", true);
    for (name, memory_mib, priority) in [("first", 256, High), ("last", 512, Low)] {
        c.run_new(name, "host2", memory_mib, priority);
        join(&mut c, name, PlacementRuleKind::Affinity);
    }
    cut_power(&mut c, &["host1", "host3"]);
    end_grace_period(&mut c);
    c
}

#[test]
fn vm_yields_its_host_to_an_affinity_group_only_if_it_fits_elsewhere() {
    assert_eq!(
        with_a_vm_between_two_group_members(512).serve_queue(&[]),
        ["first@host1", "between@host3", "last@host1"]
    );
    assert_eq!(
        with_a_vm_between_two_group_members(256).serve_queue(&[]),
        ["first@host1", "between@host1", "last:no_host_fits"]
    );
}

#[test]
fn affinity_group_does_not_take_capacity_from_a_higher_priority_vm() {
    let mut c = with_a_vm_between_two_group_members(512);
    let spec = Some(VmSpec {
        memory_mib: 384,
        host: "host3".into(),
        ..vm_spec("pinned")
    });
    c.ok(Kind::CreateVm(CreateVm { spec, start: true }));
    assert_eq!(
        c.serve_queue(&[]),
        [
            "first@host1",
            "between@host1",
            "pinned@host3",
            "last:no_host_fits"
        ]
    );
}

#[test]
fn failover_leaves_capacity_for_vm_with_only_one_eligible_host() {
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
fn vms_restart_on_their_hosts_with_a_delay_between_priorities() {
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
fn lower_priorities_wait_for_a_missing_host_until_a_timeout() {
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
fn autostart_still_applies_if_high_availability_ends_before_the_restart() {
    let mut c = Cluster::with_hosts(&[1_024]);
    for name in ["auto", "crashed", "manual"] {
        c.run_new(name, "host1", 64, Normal);
    }
    c.ok(report_failure("host1", "crashed", 1, Code::VmmDied));
    c.reboot_host("host1");
    for name in ["auto", "crashed", "manual"] {
        c.never_restart(name, name != "manual");
    }
    assert_eq!(c.serve_queue(&[]), ["auto@host1"]);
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

/// The numbers of starts, waiting VMs and host checks in one plan.
fn cost_of_plan(c: &Cluster) -> (usize, usize, usize) {
    let looks = Cell::new(0);
    let situation = Situation {
        now_ms: c.now_ms,
        is_responsive: &|host| {
            looks.set(looks.get() + 1);
            c.state.host_is_up(host)
        },
        problems: &BTreeMap::new(),
        starts_max: 256,
    };
    let plan = start_queue::plan(&c.state, &situation);
    (plan.starts.len(), plan.waiting.len(), looks.get())
}

fn run_many(c: &mut Cluster, count: usize, host: &str, priority: drover_proto::v1::VmPriority) {
    for number in 0..count {
        let name = format!("{host}-{number}");
        c.run_new(&name, host, 64, priority);
        c.never_restart(&name, true);
    }
}

#[test]
fn vms_waiting_for_their_busy_host_do_not_scan_other_hosts() {
    let mut c = Cluster::with_hosts(&[65_536; 3]);
    run_many(&mut c, 40, "host1", Normal);
    cut_power(&mut c, &["host1", "host3"]);
    end_grace_period(&mut c);
    let (starts, _, looks) = cost_of_plan(&c);
    assert_eq!(starts, drover_state::start_queue::BOOTS_AT_ONCE_MAX);
    // Each VM checks its own host twice, or once if the host is busy.
    assert!(looks < 40 * 2, "{looks} looks");
}

#[test]
fn start_planning_cost_is_bounded_with_many_delayed_vms() {
    let hosts: Vec<_> = (1..=40).map(|number| format!("host{number}")).collect();
    let mut c = Cluster::with_hosts(&[65_536; 40]);
    c.ok(Kind::UpdateSettings(UpdateSettingsRequest {
        start_delay_ms: Some(30_000),
        ..Default::default()
    }));
    c.run_new("first", "host1", 64, High);
    c.never_restart("first", true);
    hosts.iter().for_each(|host| run_many(&mut c, 40, host, Low));
    c.ok(Kind::BeginGracePeriod(BeginGracePeriod { lost: 40, hosts: 40 }));
    hosts.iter().for_each(|host| c.reboot_host(host));
    end_grace_period(&mut c);
    let (starts, waiting, looks) = cost_of_plan(&c);
    assert_eq!((starts, waiting), (1, 1_600));
    assert!(looks < 1_100 * 2, "{looks} looks");
}

#[test]
fn vm_waiting_for_reserved_capacity_blocks_lower_priority_vms() {
    let mut c = Cluster::with_hosts(&[1_024; 3]);
    c.run_new("high", "host1", 512, High);
    c.run_new("normal", "host2", 576, Normal);
    c.run_new("low", "host3", 256, Low);
    c.ok(stop("low"));
    c.report_run("low", VmState::Stopped);
    cut_power(&mut c, &["host3"]);
    c.ok(start("low"));
    assert_eq!(c.serve_queue(&[]), ["low:no_host_fits"]);
    c.ok(host_up("host1", "boot-1"));
    end_grace_period(&mut c);
    assert_eq!(c.serve_queue(&[])[0], "normal@host3");
}
