//! Counts how many VMs of one kind the cluster can still start without losing its capacity for failover.

use drover_proto::v1::{VmHeadroom, VmSpec};

use crate::scheduling::admission::{shortage, simulate_start, tolerated_failures, with_starts};
use crate::state::State;
use crate::storage::local_pools::has_local_disks;

/// The count stops here, because each VM costs one placement.
const COUNTED_MAX: usize = 500;

/// How many VMs like `spec` could start, in addition to those that run or wait for a host. The VM `spec` itself is one of them.
///
/// The count uses placement and admission control. It ignores quotas, the space in pools and free addresses.
/// `None` for a VM on a local disk, which no other host could restart.
pub fn headroom(state: &State, spec: &VmSpec) -> Option<VmHeadroom> {
    if has_local_disks(state, spec) {
        return None;
    }
    let mut later = state.clone();
    later.vms.remove(spec.name.as_str());
    let mut later = with_starts(&later, &[]);
    // The state after each further VM.
    let mut states = Vec::new();
    while states.len() < COUNTED_MAX {
        // No real VM has such a name.
        let name = format!("{}#{}", spec.name, states.len());
        let copy = VmSpec {
            name,
            uuid: String::new(),
            cloud_init: None,
            ..spec.clone()
        };
        simulate_start(&mut later, &copy);
        if later.vm(&copy.name).is_none() {
            break;
        }
        later.vms.end_command();
        states.push(later.clone());
    }
    let count = states.partition_point(|state| shortage(state).is_none());
    Some(VmHeadroom {
        vms: u32::try_from(count).unwrap_or(u32::MAX),
        at_least: count == COUNTED_MAX,
        host_failures: tolerated_failures(state),
    })
}
