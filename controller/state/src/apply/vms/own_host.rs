//! Keeps `Vm.own_host_only`, and with it the need for a lease, in step with what [`own_host_only`] derives them from.
//!
//! ```text
//!   leased ── an obstacle appears ──> without a lease ── it ends ──> lease unconfirmed ── the VMM confirms ──> leased
//! ```
//!
//! These are the transitions of a changed restart policy, which `leases` performs. The log marks a run as having no lease
//! before any grant says so, and clears the mark only after the VMM has accepted the current lease revision. Whoever dies or
//! is cut off in between, the mark stays, and no other run begins until the host has answered or is confirmed to be off.

use std::collections::BTreeSet;

use drover_proto::v1::command::Kind;
use drover_proto::v1::{CommandResponse, RestartPolicy, Vm};

use crate::apply::Tx;
use crate::event_kind;
use crate::levels::OWN_HOST_RESTARTS;
use crate::state::index::By;
use crate::state::{State, spec_of};
use crate::storage::local_pools::owned_pools;
use crate::vms::own_host::own_host_only;

/// The inputs of [`own_host_only`] that belong to no VM or volume, as they were before a command.
pub(crate) struct ClusterFacts {
    feature_level: u32,
    has_vital_machine: bool,
    /// The pools that only one host has. `None`: the command cannot change them, or no volume is in them.
    owned_pools: Option<BTreeSet<String>>,
}

impl ClusterFacts {
    pub(crate) fn before(state: &State, kind: Option<&Kind>) -> Self {
        let changes_pools = matches!(
            kind,
            Some(
                Kind::RegisterHost(_)
                    | Kind::UpdateHost(_)
                    | Kind::AdoptHost(_)
                    | Kind::RemoveHost(_)
                    | Kind::AddPool(_)
                    | Kind::RemovePool(_)
                    | Kind::JoinCeph(_)
            )
        );
        let matters = changes_pools && state.feature_level >= OWN_HOST_RESTARTS && !state.volumes.is_empty();
        Self {
            feature_level: state.feature_level,
            has_vital_machine: state.has_vital_machine,
            owned_pools: matters.then(|| owned_pools(state)),
        }
    }

    /// The names of the VMs whose obstacle may have changed since.
    fn affected_vms(&self, state: &State) -> BTreeSet<String> {
        if (self.feature_level, self.has_vital_machine) != (state.feature_level, state.has_vital_machine) {
            return state.vms.keys().cloned().collect();
        }
        let mut volumes: Vec<&String> = state.volumes.changed_keys().collect();
        if let Some(before) = &self.owned_pools {
            for pool in before.symmetric_difference(&owned_pools(state)) {
                volumes.extend(state.volumes.find(By::Pool, pool).map(|volume| &volume.name));
            }
        }
        let users = volumes
            .into_iter()
            .flat_map(|volume| state.vms_with_volume(volume));
        let names = users.map(|vm| &spec_of(vm).name).chain(state.vms.changed_keys());
        names.cloned().collect()
    }
}

impl Tx<'_> {
    /// Updates the VMs that a command has affected, also in its response.
    pub(crate) fn update_own_host_vms(&mut self, before: &ClusterFacts, response: &mut CommandResponse) {
        if self.state.feature_level < OWN_HOST_RESTARTS {
            return;
        }
        for name in before.affected_vms(self.state) {
            self.update_own_host(&name);
        }
        if let Some(shown) = &mut response.vm
            && let Some(vm) = self.state.vm(&spec_of(shown).name)
        {
            (shown.own_host_only, shown.left_alone) = (vm.own_host_only, vm.left_alone);
            (shown.without_lease, shown.lease_revision) = (vm.without_lease, vm.lease_revision);
        }
    }

    /// Records whether the VM restarts only on its own host, and drops or requests its lease accordingly.
    pub(super) fn update_own_host(&mut self, name: &str) {
        let vm = self.state.vm(name);
        let Some(vm) = vm.filter(|_| self.state.feature_level >= OWN_HOST_RESTARTS) else {
            return;
        };
        let obstacle = own_host_only(self.state, spec_of(vm));
        let changes_lease = spec_of(vm).restart().restarts() && vm.left_alone != obstacle.is_some();
        if vm.own_host_only() != obstacle.unwrap_or_default() {
            self.vm_mut(name).set_own_host_only(obstacle.unwrap_or_default());
        }
        if changes_lease {
            self.leave_alone(name, obstacle.is_some());
        }
    }

    /// Records whether the loss of one controller's machine would pause the guests that have a lease.
    pub(crate) fn note_vital_machine(&mut self, has_vital_machine: bool) {
        let before = std::mem::replace(&mut self.state.has_vital_machine, has_vital_machine);
        let is_auto = |vm: &Vm| spec_of(vm).restart() == RestartPolicy::Auto;
        if before == has_vital_machine || !self.state.vms().any(is_auto) {
            return;
        }
        let message = match has_vital_machine {
            true => {
                "the loss of one controller's machine would now pause highly available guests, so VMs with the restart policy auto restart only on their own hosts"
            }
            false => {
                "guests now outlast the loss of any controller's machine, so VMs with the restart policy auto can be highly available"
            }
        };
        self.cluster_event(event_kind!("cluster.availability"), message.to_owned());
    }
}
