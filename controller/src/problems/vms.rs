//! Problems of VMs and their disks. Titles and remedies name no other object, because teams read them.

use drover_proto::text;
use drover_proto::text::Text;
use drover_proto::v1::{Obstacle, Vm, VmState};
use drover_state::limits::{CRASH_LOOP_RESTARTS, HEALTHY_MS};
use drover_state::{State, firewall_problem, host_of, occupies};

use super::finding::{Finding, Origin, has_outage, host_subject, reference};
use super::kinds;
use crate::status::vms::{DISK_TROUBLE, UNRESPONSIVE, is_unresponsive, troubled_disks};

/// The problems that the state's indexes lead to. `previous_ms` is the time of the previous search, or 0.
pub(super) fn find(state: &State, previous_ms: u64, now_ms: u64) -> Vec<Finding> {
    let mut found = Vec::new();
    // A VM that was shutting down is not missed. Its host has a problem of its own.
    for vm in state.lost_vms().filter(|vm| vm.desired_running) {
        let finding = Finding::of_vm(&kinds::VM_UNKNOWN, vm, "is on a lost host").since(vm.changed_ms);
        found.push(finding.reason(vm.reason.as_ref()).on_host(host_of(vm)));
    }
    if state.shutdown().is_none() {
        let pending = state.waiting_vms().filter(|vm| vm.state() == VmState::Pending);
        // A start is a problem only if something holds it up.
        for vm in pending.chain(state.starting_vms().filter(|vm| vm.reason.is_some())) {
            // The time for which a VM was pending in a cluster shutdown does not count.
            let since_ms = vm.changed_ms.max(previous_ms);
            let finding = Finding::of_vm(&kinds::VM_WAITS, vm, "waits to start");
            found.push(finding.reason(vm.reason.as_ref()).since(since_ms));
        }
    }
    for vm in state.troubled_vms() {
        if occupies(vm) {
            add_troubles_of_run(state, vm, &mut found);
        } else if vm.state() == VmState::Failed && !vm.deleting {
            let finding = Finding::of_vm(&kinds::VM_FAILED, vm, "has failed");
            found.push(finding.reason(vm.reason.as_ref()).since(vm.changed_ms));
        }
        if is_between_failures(vm, now_ms) {
            let finding = Finding::of_vm(&kinds::VM_FAILED, vm, "keeps failing");
            let detail = format!(
                "it was restarted {} times, and has not run for ten minutes since",
                vm.restarts
            );
            found.push(
                finding
                    .detail(detail)
                    .remedy("find the cause with `ctl events` and in the guest's log"),
            );
        }
    }
    found
}

/// The problem of a VM that was down, and is on its way to a new run. Without that history, a start in progress is no problem.
pub(super) fn still_down(state: &State, subject: &str) -> Option<Finding> {
    let vm = state.vm(subject.strip_prefix("vm/")?)?;
    (vm.desired_running && !vm.deleting && vm.state() != VmState::Running).then(|| {
        let finding = Finding::of_vm(&kinds::VM_WAITS, vm, "does not run yet")
            .reason(vm.reason.as_ref())
            .remedy("see `ctl vm show` for what it waits for");
        match state.shutdown() {
            Some(_) => finding.origin(Origin::Planned),
            None => finding.on_host(host_of(vm)),
        }
    })
}

/// Whether the VM was restarted repeatedly, and its current run is too young to show that the failures have ended.
fn is_between_failures(vm: &Vm, now_ms: u64) -> bool {
    vm.restarts >= CRASH_LOOP_RESTARTS
        && vm.desired_running
        && matches!(
            vm.state(),
            VmState::Pending | VmState::Starting | VmState::Running
        )
        && now_ms.saturating_sub(vm.started_ms) < HEALTHY_MS
}

fn add_troubles_of_run(state: &State, vm: &Vm, found: &mut Vec<Finding>) {
    let host = host_of(vm);
    let origin = match state.host_is_reachable(host) && has_outage(state, host) {
        true => Origin::Problem(reference(&kinds::HOST_OUTAGE, &host_subject(host))),
        false => Origin::Hosts(vec![host.to_owned()]),
    };
    if is_unresponsive(vm) {
        let finding = Finding::of_vm(&kinds::VM_UNRESPONSIVE, vm, UNRESPONSIVE.predicate);
        found.push(finding.reason(vm.reason.as_ref()).origin(origin.clone()));
    }
    for disk in troubled_disks(vm) {
        let finding =
            Finding::of_vm(&kinds::DISK_TROUBLE, vm, DISK_TROUBLE.predicate).reason(disk.reason.as_ref());
        let detail = text!["volume ", &disk.volume, ": ", &finding.detail];
        found.push(finding.detail(detail).origin(origin.clone()));
    }
}

/// Whether a firewall policy filters any VM while a host cannot enforce it, and the VMs that cannot start for that reason. It
/// includes stopped VMs, whose state does not show it, and so may examine every VM.
pub(super) fn scan_firewalls(state: &State) -> (bool, Vec<Finding>) {
    if state.hosts().all(|host| firewall_problem(host).is_none()) {
        return (false, Vec::new());
    }
    let mut filtered = state.filtered_vms().peekable();
    let uses_firewall = filtered.peek().is_some();
    let reachable = state.hosts().filter(|host| host.is_reachable());
    let problems: Option<Vec<&str>> = reachable.map(firewall_problem).collect();
    let Some(why) = problems.and_then(|problems| problems.first().copied()) else {
        return (uses_firewall, Vec::new());
    };
    let detail = Text::obstacle(
        Obstacle::Firewall,
        format!("no host can enforce firewall policies: {why}"),
    );
    let describe =
        |vm: &Vm| Finding::of_vm(&kinds::FIREWALL_UNAVAILABLE, vm, "cannot start with a NIC").detail(&detail);
    (uses_firewall, filtered.map(describe).collect())
}
