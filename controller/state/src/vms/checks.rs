//! Conditions of a VM that several commands check, and their errors.
//!
//! Commands check whether a VM is busy through [`crate::conflicts`].

use drover_proto::v1::{Reason, Vm, VmDevice, VmDeviceState, VmPriority, VmState};
use drover_proto::{ApiError, Code};

use crate::levels::{FAILOVER, IGNORED_SHUTDOWNS, WITHDRAWN_SHUTDOWNS};
use crate::limits::{RESTARTS_MAX, SHUTDOWN_MS};
use crate::state::{State, arrival_migration, epoch_of, spec_of};

/// Whether the cluster must keep the VM running, at least on its own host. See also [`fails_over`].
pub(crate) fn is_highly_available(vm: &Vm) -> bool {
    spec_of(vm).restart().restarts() && vm.desired_running && !vm.deleting
}

/// Whether the VM starts elsewhere automatically when its host is lost.
pub fn fails_over(vm: &Vm) -> bool {
    is_highly_available(vm) && !vm.without_lease
}

/// Whether the VM starts again when its host has rebooted, whatever its restart policy is.
pub(crate) fn has_autostart(vm: &Vm) -> bool {
    (spec_of(vm).autostart || vm.autostart_once) && vm.desired_running
}

/// Whether the VM's run was placed by a start, and its agent has not reported it running yet.
pub fn awaits_first_report(vm: &Vm) -> bool {
    let has_migrated = !arrival_migration(vm).is_empty();
    vm.state() == VmState::Starting && vm.seen_epoch != epoch_of(vm) && !has_migrated
}

/// Whether the VM's reason has this code.
pub(crate) fn has_reason(vm: &Vm, code: Code) -> bool {
    vm.reason.as_ref().is_some_and(|why| why.code == code.as_str())
}

/// Priority as a sort key: the lowest value gets capacity first.
pub(crate) fn priority_rank(vm: &Vm) -> u8 {
    match spec_of(vm).priority() {
        VmPriority::High => 0,
        VmPriority::Normal | VmPriority::Unspecified => 1,
        VmPriority::Low => 2,
    }
}

pub(crate) fn wrong_vm_state(name: &str, vm: &Vm, right: &str) -> ApiError {
    let state = vm
        .state()
        .as_str_name()
        .trim_start_matches("VM_STATE_")
        .to_lowercase();
    let change = match (vm.deleting, vm.desired_running, vm.state()) {
        (true, ..) => " and being deleted",
        (false, false, VmState::Starting | VmState::Running | VmState::Paused) => " and shutting down",
        _ => "",
    };
    ApiError::new(Code::VmState, format!("{name} is {state}{change}: {right}")).field("vm")
}

pub(crate) fn stale_epoch(field: &str, given: u64, vm: &Vm) -> ApiError {
    let message = format!(
        "{field} is {given}, but {} is at epoch {}",
        spec_of(vm).name,
        epoch_of(vm)
    );
    ApiError::new(Code::StaleEpoch, message).field(field)
}

/// Whether the VM's agent has reported that its VMM does not answer.
pub(crate) fn is_unresponsive(vm: &Vm) -> bool {
    (vm.reason.as_ref()).is_some_and(|why| why.code == Code::VmmUnresponsive.as_str())
}

/// Whether a restart cannot help (a kernel that cannot be loaded, a damaged snapshot), or an administrator has to
/// decide.
pub fn is_permanent(why: &Reason) -> bool {
    let codes = [
        Code::KernelInvalid,
        Code::BootNotFound,
        Code::SnapshotDamaged,
        Code::Held,
    ];
    codes.iter().any(|code| code.as_str() == why.code)
}

/// Whether the run did not start because its disk is still locked by the previous run or by the storage server. Does
/// not count as an attempt.
pub fn is_disk_locked(why: &Reason) -> bool {
    why.code == Code::DiskLocked.as_str()
}

/// Whether the failed VM may be restarted.
pub fn may_restart(state: &State, vm: &Vm) -> bool {
    is_highly_available(vm) && (state.feature_level >= FAILOVER || vm.restarts < RESTARTS_MAX)
        || has_autostart(vm) && has_reason(vm, Code::DiskLocked)
}

/// Whether the VM should run, or may do so for long: its guest can ignore a shutdown that is not forced soon.
pub(crate) fn stays_running(state: &State, vm: &Vm) -> bool {
    let may_ignore = vm.shutdown != 0 && !(1..=SHUTDOWN_MS).contains(&vm.force_after_ms);
    vm.desired_running || (may_ignore && state.feature_level >= IGNORED_SHUTDOWNS)
}

/// Whether the VM's guest was asked to shut down with the cluster, and is to start again afterwards. Below
/// [`WITHDRAWN_SHUTDOWNS`] such a VM is marked as restarting instead.
pub(crate) fn shuts_down_with_cluster(state: &State, name: &str) -> bool {
    state.feature_level >= WITHDRAWN_SHUTDOWNS
        && state.shutdown().is_some()
        && (state.vm(name)).is_some_and(|vm| vm.desired_running && vm.shutdown != 0)
}

/// Whether an attached disk has a problem: the guest waits for it, or may have lost writes.
pub fn has_disk_problem(device: &VmDevice) -> bool {
    device.state() != VmDeviceState::Failed && device.reason.is_some() && !device.volume.is_empty()
}
