//! The power state of a VM. Programs such as Pacemaker let another machine take over when they read "off".

use drover_proto::v1::{Vm, VmPower, VmState};

use crate::state::{State, host_of, occupies, spec_of};
use crate::vms::checks::{is_permanent, may_restart};
use crate::vms::lost_runs::awaits_power_cut;
use crate::vms::restore_waits::may_run_elsewhere;

/// The power state according to `state` at the cluster time `now_ms`. Only a linearizable read may report it.
pub fn power(state: &State, vm: &Vm, now_ms: u64) -> VmPower {
    match vm.state() {
        VmState::Starting => VmPower::Starting,
        VmState::Stopping if drover_failpoints::seeded_bug("off-while-stopping") => VmPower::Off,
        _ if occupies(vm) || awaits_power_cut(state, vm) || may_have_unknown_run(state, vm, now_ms) => {
            VmPower::On
        }
        _ if is_start_due(state, vm) => VmPower::Starting,
        _ => VmPower::Off,
    }
}

/// Whether the VM may still be running from before a cluster restore, in a run that is unknown or was not adopted.
fn may_have_unknown_run(state: &State, vm: &Vm, now_ms: u64) -> bool {
    if state.lineage().restores == 0 {
        return false;
    }
    if state.recovery().is_some() || may_run_elsewhere(vm) {
        return true;
    }
    if state
        .restored_backup
        .is_some_and(|backup| backup.confirmed.is_some())
    {
        return false;
    }
    // After a restore below feature level 3, a host that has not reported may run any VM, and a host missing from the
    // backup may run a held VM. An agent that has just reported gets two lease periods to end unadopted runs.
    let since_ms = now_ms.saturating_sub(2 * state.settings().lease_ms);
    let mut recent = state
        .events
        .values()
        .rev()
        .take_while(|event| event.time_ms >= since_ms);
    vm.adoptable_epoch != 0 && vm.desired_running
        || state.hosts.keys().any(|host| state.awaits_report_of(host))
        || recent.any(|event| event.kind == "host.adopted")
}

/// Whether the cluster will begin a run without a further request.
fn is_start_due(state: &State, vm: &Vm) -> bool {
    let drain = state.host(host_of(vm)).and_then(|host| host.drain.as_ref());
    let mut drained = drain.iter().flat_map(|drain| &drain.vms);
    let stays_failed = !may_restart(state, vm) || vm.reason.as_ref().is_some_and(is_permanent);
    drained.any(|entry| entry.stopped && entry.vm == spec_of(vm).name)
        || vm.desired_running && !(vm.state() == VmState::Failed && stays_failed)
}
