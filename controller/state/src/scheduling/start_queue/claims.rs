//! The VMs that need a host, now or soon.

use std::cmp::Reverse;

use drover_proto::Code;
use drover_proto::v1::{HostState, Vm, VmState};

use crate::hosts::host_name;
use crate::levels::FAILOVER;
use crate::limits::RESET_INTERVAL_MS;
use crate::scheduling::affinity::required_groups;
use crate::state::{State, host_of, occupies, spec_of};
use crate::vms::checks::{
    awaits_first_report, fails_over, has_reason, is_permanent, may_restart, priority_rank,
};
use crate::vms::lost_runs::needs_failover;

/// A VM in the queue.
#[derive(Clone, Copy)]
pub(super) struct Claim<'a> {
    pub(super) vm: &'a Vm,
    /// Whether the VM may start now. If false, the VM only reserves capacity.
    pub(super) is_due: bool,
}

/// The VMs that need a host, in start order. Empty if no VM may start now.
pub(super) fn claims<'a>(
    state: &'a State,
    now_ms: u64,
    is_responsive: &dyn Fn(&str) -> bool,
) -> Vec<Claim<'a>> {
    let vms = state
        .waiting_vms()
        .chain(state.lost_vms())
        .filter(|vm| needs_host(state, vm));
    let mut claims: Vec<Claim<'_>> = vms
        .map(|vm| Claim {
            vm,
            is_due: is_due(state, vm, now_ms),
        })
        .collect();
    let due = claims.iter().filter(|claim| claim.is_due);
    let Some(lowest) = due.map(|claim| priority_rank(claim.vm)).max() else {
        return Vec::new();
    };
    claims.extend(endangered(state, is_responsive).map(|vm| Claim { vm, is_due: false }));
    let reserves = !drover_failpoints::seeded_bug("low-priority-takes-room");
    claims.retain(|claim| claim.is_due || reserves && priority_rank(claim.vm) < lowest);
    // The hardest to place come first: affinity groups, each as a whole, and then the largest VMs.
    claims.sort_by_cached_key(|&Claim { vm, is_due }| {
        let group = required_groups(vm).next().map(|rule| &rule.name);
        (
            priority_rank(vm),
            !is_due,
            group.is_none(),
            group,
            Reverse(spec_of(vm).memory_mib),
        )
    });
    claims
}

/// Whether the VM has no live run, and the cluster will start it automatically.
pub(super) fn needs_host(state: &State, vm: &Vm) -> bool {
    vm.desired_running
        && match vm.state() {
            VmState::Pending | VmState::Stopped => true,
            VmState::Failed => may_restart(state, vm) && !vm.reason.as_ref().is_some_and(is_permanent),
            VmState::Unknown => state.feature_level >= FAILOVER && leaves_lost_host(state, vm),
            _ => false,
        }
}

/// Whether the VM starts elsewhere even if its lost host never returns: it fails over, or a BMC is about to end its run.
fn leaves_lost_host(state: &State, vm: &Vm) -> bool {
    let bmc = state.host(host_of(vm)).and_then(|host| host.bmc.as_ref());
    fails_over(vm) || vm.desired_running && bmc.is_some_and(|bmc| bmc.switching_off_ms != 0)
}

fn is_due(state: &State, vm: &Vm, now_ms: u64) -> bool {
    match vm.state() {
        VmState::Unknown => needs_failover(state, vm),
        VmState::Failed => false,
        _ => {
            // A start time can be in the future if an earlier leader's clock was ahead, hence `checked_sub`.
            let is_recent = now_ms
                .checked_sub(vm.started_ms)
                .is_some_and(|since| since < RESET_INTERVAL_MS);
            !(is_recent && has_reason(vm, Code::GuestReset))
        }
    }
}

/// The VMs that are about to lose their host, because it is unresponsive or cannot start them.
fn endangered<'a>(state: &'a State, is_responsive: &dyn Fn(&str) -> bool) -> impl Iterator<Item = &'a Vm> {
    // Skip hosts that are in contact with witnesses, because they keep their VMs until they are fenced.
    let hosts = (state.hosts()).filter(|host| !host.is_heard_by_witnesses() || host.fenced_ms != 0);
    let hosts = hosts.filter_map(move |host| {
        let is_up = host.state() == HostState::Up;
        let is_silent = is_up && !is_responsive(host_name(host));
        let vms = (is_silent || !is_up || host.problem.is_some() || host.outage.is_some())
            .then(|| state.vms_on(host_name(host)))?;
        Some(vms.filter(move |vm| match is_silent {
            true => occupies(vm) && fails_over(vm),
            false if !is_up => vm.state() == VmState::Stopping && leaves_lost_host(state, vm),
            false => vm.desired_running && (awaits_first_report(vm) || vm.state() == VmState::Stopping),
        }))
    });
    hosts.flatten()
}
