//! Volumes that stay with a team when no VM has them.
//!
//! A role for some VMs reaches a volume through the VMs that have it, so detaching a disk would put it out of reach.
//! Every command that changes the disks or labels of a VM therefore rewrites `Volume.kept_for`. An operator of the whole
//! cluster clears it, and so takes the volume away.

use drover_proto::v1::{Role, VmDisk};

use super::Tx;
use crate::access::Permissions;
use crate::levels::TEAM_VOLUMES;
use crate::state::{spec_of, specs_of};

impl Tx<'_> {
    /// Whether the caller is an operator of some VMs only. A certificate is for the whole cluster.
    pub(super) fn is_called_by_team(&self) -> bool {
        if let Some(principal) = &self.principal {
            // The step of an operation may have outlived its token.
            return !principal.permissions.may(Role::Operator, None);
        }
        let token = self.state.token(self.token);
        let permissions = token.and_then(|token| {
            Some(Permissions::new(
                &self.state.user(&token.user)?.roles,
                &token.roles,
            ))
        });
        permissions.is_some_and(|permissions| !permissions.may(Role::Operator, None))
    }

    /// Records who keeps the volumes of the selected disks if the VM loses them.
    pub(super) fn keep_volumes(&mut self, vm: &str, is_selected: impl Fn(&VmDisk) -> bool) {
        let Some(vm) = self
            .state
            .vm(vm)
            .filter(|_| self.state.feature_level >= TEAM_VOLUMES && !self.is_clean_up)
        else {
            return;
        };
        let is_team = self.is_called_by_team();
        let labels = if is_team {
            spec_of(vm).labels.clone()
        } else {
            Vec::new()
        };
        // A team gains no claim to a volume that it only reads, or that is being taken away.
        let may_claim = |disk: &VmDisk| !disk.read_only && disk.detach_revision == 0 && !vm.deleting;
        let volumes: Vec<String> = specs_of(vm)
            .flat_map(|spec| &spec.disks)
            .filter(|disk| is_selected(disk) && (!is_team || may_claim(disk)))
            .filter_map(|disk| self.state.volume(&disk.volume))
            .filter(|volume| volume.kept_for != labels)
            .map(|volume| volume.name.clone())
            .collect();
        for name in volumes {
            if let Some(volume) = self.state.volumes.get_mut(&name) {
                volume.kept_for.clone_from(&labels);
            }
        }
    }
}
