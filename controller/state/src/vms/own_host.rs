//! Decides which VMs restart only on their own host, although their policy restarts them.
//!
//! | the VM | `on-failure` | `auto` |
//! | --- | --- | --- |
//! | writes to a local volume, so that no other host could start it | own host | own host |
//! | is pinned, or reads a local volume | has a lease | own host |
//! | writes to an NBD export, which fences no lost host | fails over | own host |
//! | would be paused by the loss of one controller's machine | fails over | own host |
//!
//! Such a VM runs without a lease, because a lease could only freeze its guest.

use drover_proto::v1::{FailoverObstacle, RestartPolicy, VmSpec};

use crate::levels::OWN_HOST_RESTARTS;
use crate::state::State;
use crate::storage::local_pools::{has_local_disks, pool_owner};

impl State {
    /// Whether the leader has recorded that the loss of one controller's machine would pause the guests that have a lease.
    pub fn has_vital_machine(&self) -> bool {
        self.has_vital_machine
    }
}

/// Why the VM restarts only on its own host. `None`: it is highly available, or is never restarted.
pub(crate) fn own_host_only(state: &State, spec: &VmSpec) -> Option<FailoverObstacle> {
    if state.feature_level < OWN_HOST_RESTARTS || !spec.restart().restarts() {
        return None;
    }
    let written = || {
        let disks = spec.disks.iter().filter(|disk| !disk.read_only);
        disks.filter_map(|disk| state.volume(&disk.volume))
    };
    if written().any(|volume| pool_owner(state, &volume.pool).is_some()) {
        Some(FailoverObstacle::LocalVolume)
    } else if spec.restart() != RestartPolicy::Auto {
        None
    } else if has_local_disks(state, spec) {
        Some(FailoverObstacle::LocalVolume)
    } else if !spec.host.is_empty() {
        Some(FailoverObstacle::Pinned)
    } else if written().any(|volume| volume.is_on_export()) {
        Some(FailoverObstacle::NbdExport)
    } else {
        state
            .has_vital_machine
            .then_some(FailoverObstacle::ControllerMachine)
    }
}
