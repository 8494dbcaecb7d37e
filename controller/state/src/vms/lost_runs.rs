//! Decides when the run of a VM on a lost host counts as ended. `scheduling::fencing` decides on the power cut.

use drover_proto::v1::{BmcIdentity, Vm, VmDisk, VmState};

use crate::levels::SELECTIVE_FENCING;
use crate::state::{State, host_of, is_committed, occupies, spec_of};
use crate::vms::checks::fails_over;

/// Whether the VM must start on another host: its own is down, and neither a grace period nor a hand-over in progress can
/// still save the run.
pub fn needs_failover(state: &State, vm: &Vm) -> bool {
    let may_be_saved = || {
        let migration = state.migration(&vm.migration);
        migration.is_some_and(|migration| !is_committed(migration))
    };
    vm.state() == VmState::Unknown
        && fails_over(vm)
        && state.grace_period().is_none()
        && !state.host_is_up(host_of(vm))
        && !awaits_power_cut(state, vm)
        && !may_be_saved()
}

/// Whether the VM's lost run is considered ended only after the BMC has answered. Also applies to a run that was
/// stopped after its host was lost.
pub(crate) fn awaits_power_cut(state: &State, vm: &Vm) -> bool {
    let bmc = state.host(host_of(vm)).and_then(|host| host.bmc.as_ref());
    let since_ms = bmc.map_or(0, |bmc| bmc.switching_off_ms);
    since_ms != 0 && (occupies(vm) || vm.changed_ms >= since_ms) && !is_fenced_by_storage(state, vm)
}

/// Whether fencing the VM relies on its host's BMC to prevent late writes. Lease expiry alone is then not enough.
pub(crate) fn relies_on_bmc(state: &State, vm: &Vm) -> bool {
    let bmc = state.host(host_of(vm)).and_then(|host| host.bmc.as_ref());
    bmc.is_some_and(|bmc| bmc.identity() != BmcIdentity::Mismatch) && !is_fenced_by_storage(state, vm)
}

/// Only Ceph is trusted to fence writers. Fencing in a folder pool depends on its file system and on settings that the
/// cluster cannot see, and an NBD server does not fence at all.
fn is_fenced_by_storage(state: &State, vm: &Vm) -> bool {
    let is_fenced = |disk: &VmDisk| {
        let volume = state.volume(&disk.volume);
        disk.read_only || volume.is_some_and(|volume| state.ceph_pools.contains_key(&volume.pool))
    };
    state.feature_level >= SELECTIVE_FENCING && !vm.without_lease && spec_of(vm).disks.iter().all(is_fenced)
}

#[cfg(test)]
mod tests {
    use drover_proto::v1::Host;

    use super::*;

    #[test]
    fn no_vm_relies_on_a_mismatched_bmc() {
        for (identity, expected) in [(BmcIdentity::Unverified, true), (BmcIdentity::Mismatch, false)] {
            let (mut state, mut host, vm) = (State::default(), Host::default(), Vm::default());
            host.bmc.get_or_insert_default().set_identity(identity);
            state.hosts.insert(host_of(&vm).to_owned(), host);
            assert_eq!(relies_on_bmc(&state, &vm), expected);
        }
    }
}
