//! Cordon exceptions: VMs that may start on a cordoned host, because their disks are there and nowhere else.

use drover_proto::Code;
use drover_proto::v1::{DrainPhase, Host, Vm, VmSpec, VmState};

use crate::hosts::{drain_phase, host_name, is_drained};
use crate::levels::HOST_DATA;
use crate::state::{State, host_of, spec_of};
use crate::storage::host_data::is_bound_to;
use crate::vms::checks::has_reason;

/// Whether a VM of this host must begin its next run elsewhere, because the host is drained.
pub(crate) fn is_sent_away(state: &State, spec: &VmSpec, host: &Host) -> bool {
    let comes_back = || {
        state.feature_level >= HOST_DATA
            && drain_phase(host) == DrainPhase::Moving
            && is_bound_to(state, spec, host_name(host))
    };
    is_drained(host) && !comes_back()
}

/// Whether the VM's guest has rebooted on this host, and waits for its next run there.
pub(crate) fn is_rebooting(state: &State, vm: &Vm, host: &str) -> bool {
    state.feature_level >= HOST_DATA
        && vm.state() == VmState::Pending
        && has_reason(vm, Code::GuestReset)
        && host_of(vm) == host
        && is_bound_to(state, spec_of(vm), host)
}

/// Whether this waiting VM may start on the host despite its cordon.
pub(crate) fn ignores_cordon(state: &State, vm: &Vm, host: &Host) -> bool {
    let name = host_name(host);
    // The volumes of a pending restore cannot move, so the drain lets it run and then migrates the VM.
    let restores = vm.restore.is_some() && drains_data(host) && is_bound_to(state, spec_of(vm), name);
    restores || is_rebooting(state, vm, name) && !is_sent_away(state, spec_of(vm), host)
}

pub(crate) fn drains_data(host: &Host) -> bool {
    drain_phase(host) == DrainPhase::Moving && host.drain.as_ref().is_some_and(|drain| drain.with_data)
}
