//! VMs that have a run and no failure, but whose guests do not execute: a start or a restart takes long, or a lease has expired.

use std::time::Duration;

use drover_proto::v1::{Vm, VmState};
use drover_state::{State, host_of};

use super::finding::{Finding, Key, Sources};
use super::kinds;
use crate::consensus::log_time::millis;

/// How long a VM that should run may be starting or stopping before that is a problem. Both usually take about a second.
pub const TRANSITION_TIME: Duration = Duration::from_secs(10);

/// The VMs that count as down until they run, because they have been starting or restarting for too long. A new leader counts
/// all that do: it cannot know which of them its predecessor has listed.
pub(super) fn overdue(state: &State, now_ms: u64, is_new_leader: bool) -> Vec<Key> {
    let is_overdue =
        |vm: &&Vm| is_new_leader || now_ms.saturating_sub(vm.changed_ms) >= millis(TRANSITION_TIME);
    let stopping = state.troubled_vms().filter(|vm| vm.state() == VmState::Stopping);
    let vms = state.starting_vms().chain(stopping).filter(is_overdue);
    vms.filter_map(|vm| Some((kinds::VM_WAITS.name, format!("vm/{}", vm.spec.as_ref()?.name))))
        .collect()
}

/// The guests that are frozen. Their hosts may count as up, for example if the answers to their heartbeats come too late.
pub(super) fn frozen(state: &State, sources: &Sources) -> Vec<Finding> {
    let describe = |vm: &Vm| {
        Finding::of_vm(&kinds::VM_UNRESPONSIVE, vm, "is paused")
            .detail("its lease has expired and was not renewed")
            .remedy("check the network between its host and the controllers")
            .on_host(host_of(vm))
    };
    let vms = sources.frozen_vms.iter().filter_map(|name| state.vm(name));
    vms.filter(|vm| vm.desired_running && vm.state() == VmState::Running)
        .map(describe)
        .collect()
}
