//! A team's ownership of volumes that are not attached to a VM.
//!
//! A role limited to some VMs has access to a volume through those VMs, so detaching the disk would end that access.
//! Every command that changes the disks or labels of a VM therefore rewrites `Volume.kept_for`. An operator of the whole
//! cluster takes the volume away by detaching it, or by giving it to a VM without these labels.

use drover_proto::ApiError;
use drover_proto::v1::{Role, VmDisk};

use crate::access::Permissions;
use crate::apply::Tx;
use crate::fields::{invalid, listed};
use crate::levels::{TEAM_STORAGE, TEAM_VOLUMES};
use crate::requests::labels::check_label;
use crate::state::{spec_of, specs_of};

/// The kind of change that a command makes to a VM's disks.
#[derive(Clone, Copy, PartialEq)]
enum DiskChange {
    Detach,
    DeleteVm,
    Other,
}

impl Tx<'_> {
    /// Whether the caller's operator role is limited to some VMs. A certificate always applies cluster-wide.
    pub(crate) fn is_called_by_team(&self) -> bool {
        if let Some(principal) = &self.principal {
            // Prefer the principal to the token, which may have expired before an operation's step runs.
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

    /// `Volume.kept_for` of a new volume: the label in the request, or else the label of the caller's team.
    pub(crate) fn team_of_new_volume(&self, asked: &[String]) -> Result<Vec<String>, ApiError> {
        const FIELD: &str = "volume.kept_for";
        if self.state.feature_level < TEAM_STORAGE {
            return Ok(Vec::new());
        }
        let mut labels = asked.to_vec();
        let team = self.principal.as_ref().filter(|_| self.is_called_by_team());
        if let Some(principal) = team.filter(|_| asked.is_empty()) {
            let roles = principal.permissions.roles().into_iter();
            labels.extend(
                roles
                    .filter(|role| role.role() >= Role::Operator)
                    .map(|role| role.vms),
            );
            if labels.len() != 1 {
                let message = format!(
                    "a volume needs one team, and {} is an operator of {} ({}): specify it with `--team LABEL` (REST: `team`)",
                    self.caller,
                    labels.len(),
                    listed(&labels)
                );
                return Err(invalid(FIELD, message));
            }
        }
        if labels.len() > 1 {
            let message = format!("{FIELD} has {} labels, at most 1 is allowed", labels.len());
            return Err(invalid(FIELD, message));
        }
        labels.iter().try_for_each(|label| check_label(FIELD, label))?;
        Ok(labels)
    }

    /// Updates `Volume.kept_for`, the owning team, of the volumes of the selected disks.
    pub(crate) fn keep_volumes(&mut self, vm: &str, is_selected: impl Fn(&VmDisk) -> bool) {
        self.record_keepers(vm, DiskChange::Other, is_selected);
    }

    /// Updates `Volume.kept_for` of a volume that is about to be detached.
    pub(crate) fn keep_detached_volume(&mut self, vm: &str, volume: &str) {
        self.record_keepers(vm, DiskChange::Detach, |disk| disk.volume == volume);
    }

    /// Updates `Volume.kept_for` of the volumes of a VM that is about to be deleted.
    pub(crate) fn keep_volumes_of_deleted(&mut self, vm: &str) {
        self.record_keepers(vm, DiskChange::DeleteVm, |_| true);
    }

    fn record_keepers(&mut self, vm: &str, change: DiskChange, is_selected: impl Fn(&VmDisk) -> bool) {
        let level = self.state.feature_level;
        let Some(vm) = self
            .state
            .vm(vm)
            .filter(|_| level >= TEAM_VOLUMES && !self.is_clean_up)
        else {
            return;
        };
        let (is_team, labels) = (self.is_called_by_team(), &spec_of(vm).labels);
        let takes_away = !is_team && (level < TEAM_STORAGE || change == DiskChange::Detach);
        // A team does not become the owner of a volume that is read-only, being detached, or in a VM being deleted.
        let may_claim = |disk: &VmDisk| !disk.read_only && disk.detach_revision == 0 && !vm.deleting;
        let mut changed: Vec<(String, Vec<String>)> = Vec::new();
        for disk in specs_of(vm).flat_map(|spec| &spec.disks) {
            let Some(volume) = self.state.volume(&disk.volume).filter(|_| is_selected(disk)) else {
                continue;
            };
            let mut keepers = volume.kept_for.clone();
            if takes_away {
                keepers.clear();
            } else if may_claim(disk) && (is_team || change == DiskChange::DeleteVm) {
                keepers.clone_from(labels);
            } else if !is_team {
                keepers.retain(|label| labels.contains(label));
            }
            if keepers != volume.kept_for {
                changed.push((volume.name.clone(), keepers));
            }
        }
        for (name, keepers) in changed {
            if let Some(volume) = self.state.volumes.get_mut(&name) {
                volume.kept_for = keepers;
            }
        }
    }
}
