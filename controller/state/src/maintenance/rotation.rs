//! A rotation gives each updated host the VMs of the next one, and the last host those of the first.
//!
//! The next host's VMs join the list of VMs that return to the updated host. So they prove that host healthy before the next
//! one is cordoned, and leave little for its drain. With N equal hosts, a VM migrates 1 + 2/N times on average.

use drover_proto::v1::{PlacementRuleKind, Vm};

use crate::state::{State, host_of, spec_of};
use crate::storage::host_data::is_bound_to;

/// Whether any host suits the VM as well as another. The others return to their own hosts.
pub(crate) fn can_rotate(state: &State, vm: &Vm) -> bool {
    let spec = spec_of(vm);
    spec.host.is_empty()
        && spec
            .rules
            .iter()
            .all(|rule| rule.kind() != PlacementRuleKind::HostLabel)
        && !is_bound_to(state, spec, host_of(vm))
}
