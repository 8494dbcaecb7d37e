//! Counts the running VMs that would stay down after the loss of their host, until it returns or a person acts.

use std::collections::{BTreeMap, BTreeSet};

use drover_proto::v1::{FailoverObstacle, Vm, VmState, VmsStayingDown};

use crate::scheduling::admission::{has_working_bmc, shortage};
use crate::scheduling::failover::{Candidates, Hints, missing_host};
use crate::state::{State, host_of, spec_of};
use crate::storage::local_pools::has_local_disks;

/// Maximum number of VMs that are named for each obstacle. The rest are only counted.
const NAMES_MAX: usize = 8;

/// The VMs by their first obstacle. `blocks_failover` names the machines whose loss would prevent any failover. This examines
/// every VM.
pub fn vms_staying_down(state: &State, blocks_failover: &[String]) -> Vec<VmsStayingDown> {
    let left = shortage(state).map(|shortage| shortage.left).unwrap_or_default();
    let lack_capacity: BTreeSet<String> = left.into_iter().map(|spec| spec.name).collect();
    let mut hints = Hints::default();
    let mut groups: BTreeMap<FailoverObstacle, VmsStayingDown> = BTreeMap::new();
    for vm in state.vms().filter(|vm| keeps_running(vm)) {
        let spec = spec_of(vm);
        let obstacle = if has_local_disks(state, spec) {
            FailoverObstacle::LocalVolume
        } else if let Some(obstacle) = missing_lease(state, vm) {
            obstacle
        } else if !spec.host.is_empty() {
            FailoverObstacle::Pinned
        } else if blocks_failover.iter().any(|machine| machine == host_of(vm)) {
            FailoverObstacle::NoQuorum
        } else if missing_host(state, vm, Candidates::Open, hints.of(state, vm)).is_some() {
            FailoverObstacle::NoHost
        } else if lack_capacity.contains(&spec.name) {
            FailoverObstacle::NoCapacity
        } else {
            continue;
        };
        let group = groups.entry(obstacle).or_default();
        group.set_obstacle(obstacle);
        group.vms += 1;
        if group.names.len() < NAMES_MAX {
            group.names.push(spec.name.clone());
        }
    }
    groups.into_values().collect()
}

fn keeps_running(vm: &Vm) -> bool {
    vm.desired_running && matches!(vm.state(), VmState::Starting | VmState::Running | VmState::Paused)
}

/// Why the VM's run would wait for the confirmation that its host is off. A working BMC gives that confirmation.
fn missing_lease(state: &State, vm: &Vm) -> Option<FailoverObstacle> {
    if has_working_bmc(state, host_of(vm)) {
        return None;
    }
    if !spec_of(vm).restart().restarts() {
        return Some(FailoverObstacle::RestartNever);
    }
    match vm.own_host_only() {
        FailoverObstacle::Unspecified => vm.without_lease.then_some(FailoverObstacle::LeaseUnconfirmed),
        obstacle => Some(obstacle),
    }
}
