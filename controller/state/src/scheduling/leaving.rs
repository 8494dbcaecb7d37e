//! The order in which VMs leave a drained host, and where they will run. Admission control and the drain's dry run share it.

use std::cmp::Reverse;

use drover_proto::v1::{DrainPhase, Vm};

use crate::hosts::{drain_phase, host_name};
use crate::scheduling::affinity::are_together;
use crate::scheduling::placement;
use crate::state::{State, host_of, occupies, spec_of};
use crate::vms::purpose::Purpose;

/// The VMs of a host in the order in which they leave: highly available ones first, then the largest, which are hardest
/// to place.
pub fn leave_order<'a>(state: &'a State, host: &str) -> Vec<&'a Vm> {
    let mut vms: Vec<&Vm> = state.vms_on(host).filter(|vm| occupies(vm)).collect();
    vms.sort_by_key(|vm| {
        let spec = spec_of(vm);
        (!spec.restart().restarts(), Reverse(spec.memory_mib))
    });
    let mut ordered: Vec<&Vm> = Vec::with_capacity(vms.len());
    while !vms.is_empty() {
        // VMs with affinity leave consecutively, before other VMs use up the capacity on their target.
        let first = vms.remove(0);
        let (group, rest) = vms.into_iter().partition(|vm| are_together(first, vm));
        ordered.push(first);
        ordered.extend::<Vec<&Vm>>(group);
        vms = rest;
    }
    ordered
}

/// Finishes the drains in progress in a simulated state, so that their VMs count on their future hosts.
pub(crate) fn simulate_drains(state: &mut State, except: Option<&str>) {
    let draining = state
        .hosts_with_drains()
        .filter(|host| drain_phase(host) == DrainPhase::Moving);
    let mut leaving: Vec<Vm> = draining
        .map(host_name)
        .filter(|host| Some(*host) != except)
        .flat_map(|host| leave_order(state, host))
        .filter(|vm| vm.desired_running)
        .cloned()
        .collect();
    // VMs that are already migrating come first.
    leaving.sort_by_key(|vm| vm.migration.is_empty());
    for vm in &leaving {
        let (spec, from) = (spec_of(vm), host_of(vm));
        let to = match state
            .migration(&vm.migration)
            .filter(|migration| migration.to != from)
        {
            Some(migration) => Some(migration.to.clone()),
            None => placement::select_host(state, spec, Purpose::Migrate { from }).ok(),
        };
        if let (Some(to), Some(moved)) = (to, state.vms.get_mut(&spec.name)) {
            moved.migration.clear();
            assign_to(state, &spec.name, &to);
        }
    }
}

/// Assigns the VM to the host in a simulated state.
pub(crate) fn assign_to(state: &mut State, vm: &str, host: &str) {
    let placement = state.vms.get_mut(vm).and_then(|vm| vm.placement.as_mut());
    if let Some(placement) = placement {
        host.clone_into(&mut placement.host);
    }
    state.vms.close();
}
