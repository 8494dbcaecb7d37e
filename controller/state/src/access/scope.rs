//! The objects that each request accesses. Needed only to authorize callers whose roles are limited to some VMs.

use std::borrow::Cow;

use drover_proto::rpc::{self, Rpc};
use drover_proto::v1::{CloneVmRequest, PlacementRule, Role, UpdateVmRequest, VmNic};

use super::saved_volumes::SavedDisks;
use super::targets::{
    Target, beyond_teams, boot_images, disk, groups, groups_of_clone, migration, moved_volumes, network,
    new_vm, of_snapshot, operation, private_image, readers, restored_devices, snapshot, teams, template,
    template_of_team, vm, volume, withdrawn_disk,
};
use crate::levels::{CHECKED_CALLERS, TEAM_STORAGE};
use crate::limits::{DISKS_MAX, NICS_MAX};
use crate::requests::labels::{changed_labels, labels_of};
use crate::scheduling::affinity::rules_of_clone;
use crate::state::State;
use crate::storage::snapshots::labels_of_snapshot;
use crate::storage::volume_content::exported_snapshot;

/// The objects that a request accesses.
pub enum Scope<'a> {
    /// Hosts, networks, images, users or the cluster. Requires a cluster-wide role.
    Cluster,
    /// The handler checks access to each object itself.
    Visible,
    /// VMs and their resources. The caller needs the role for every target.
    Vms(Vec<Target<'a>>),
}

/// Gives a `Controller` RPC its authorization scope. Implemented by hand only for RPCs with the scope `CUSTOM`.
pub trait Scoped: Rpc {
    /// The objects that `request` accesses.
    fn scope<'a>(request: &'a Self::Request, state: &'a State) -> Scope<'a>;

    /// The role that this request needs, if it is higher than the method's.
    fn needs(_: &Self::Request) -> Role {
        Role::Unspecified
    }
}

macro_rules! scopes {
    (@of $request:ident $state:ident cluster) => { Scope::Cluster };
    (@of $request:ident $state:ident visible) => { Scope::Visible };
    (@of $request:ident $state:ident migration) => { Scope::Vms(vec![migration($state, &$request.id)]) };
    (@of $request:ident $state:ident vm $field:ident) => {
        Scope::Vms(vec![vm($state, stringify!($field), &$request.$field)])
    };
    ($($method:ident ($($scope:tt)*))*) => {
        $(impl Scoped for rpc::$method {
            fn scope<'a>(_request: &'a Self::Request, _state: &'a State) -> Scope<'a> {
                scopes!(@of _request _state $($scope)*)
            }
        })*
    };
}

drover_proto::method_scopes!(scopes);

impl Scoped for rpc::GetVm {
    fn scope<'a>(request: &'a Self::Request, state: &'a State) -> Scope<'a> {
        Scope::Vms(vec![vm(state, "name", &request.name)])
    }

    fn needs(request: &Self::Request) -> Role {
        // Reading user data needs the operator role, because the data may hold secrets.
        if request.with_user_data {
            Role::Operator
        } else {
            Role::Unspecified
        }
    }
}

impl Scoped for rpc::CreateVm {
    fn scope<'a>(request: &'a Self::Request, state: &'a State) -> Scope<'a> {
        let Some(spec) = &request.spec else {
            return Scope::Cluster;
        };
        // Skip the costly per-device checks if there are too many devices: `apply` rejects the request anyway.
        if spec.disks.len() > DISKS_MAX || spec.nics.len() > NICS_MAX {
            return Scope::Cluster;
        }
        let disks = spec
            .disks
            .iter()
            .flat_map(|asked| disk(state, "spec.disks", &asked.volume, asked.read_only));
        let nics = spec
            .nics
            .iter()
            .map(|nic| network(state, "spec.nics", &nic.network));
        let new = new_vm("spec.labels", &[], Cow::Borrowed(spec.labels.as_slice()));
        let mut targets: Vec<Target<'a>> = [new].into_iter().chain(disks).chain(nics).collect();
        targets.extend(groups(state, "spec.rules", &spec.rules, &[]));
        targets.extend(allowances(
            "spec.nics",
            spec.nics.iter().any(VmNic::has_allowances),
        ));
        let images = [
            ("spec.kernel", spec.kernel.as_str()),
            ("spec.initrd", &spec.initrd),
            ("spec.cdrom", &spec.cdrom),
        ];
        targets.extend(boot_images(state, images, None));
        Scope::Vms(targets)
    }
}

impl Scoped for rpc::UpdateVm {
    fn scope<'a>(request: &'a Self::Request, state: &'a State) -> Scope<'a> {
        let mut targets = changed(
            state,
            &request.vm,
            &request.set_labels,
            &request.remove_labels,
            &request.rules,
        );
        let images = [
            ("kernel", request.kernel()),
            ("initrd", request.initrd()),
            ("cdrom", request.cdrom()),
        ];
        let now = state.vm(&request.vm).and_then(|vm| vm.spec.as_ref());
        targets.extend(boot_images(state, images, now));
        if request.io_limits.iter().any(|change| change.device.is_empty()) {
            targets.push(beyond_teams(
                "io_limits",
                "changing the limits for all disks or NICs of a VM",
            ));
        }
        Scope::Vms(targets)
    }

    fn needs(request: &Self::Request) -> Role {
        let for_users = UpdateVmRequest {
            request_id: request.request_id.clone(),
            vm: request.vm.clone(),
            memory_target_mib: request.memory_target_mib,
            boot_once: request.boot_once,
            cdrom: request.cdrom.clone(),
            cdrom_url: request.cdrom_url.clone(),
            ..UpdateVmRequest::default()
        };
        if *request == for_users {
            Role::Unspecified
        } else {
            Role::Operator
        }
    }
}

impl Scoped for rpc::ChangeVm {
    fn scope<'a>(request: &'a Self::Request, state: &'a State) -> Scope<'a> {
        Scope::Vms(changed(
            state,
            &request.vm,
            &request.set_labels,
            &request.remove_labels,
            &request.rules,
        ))
    }
}

impl Scoped for rpc::AttachDisk {
    fn scope<'a>(request: &'a Self::Request, state: &'a State) -> Scope<'a> {
        let asked = request.disk.clone().unwrap_or_default();
        let mut targets = vec![vm(state, "vm", &request.vm)];
        match withdrawn_disk(state, &request.vm, "disk.volume", &asked.volume) {
            Some(target) => targets.push(target),
            None => targets.extend(disk(state, "disk.volume", &asked.volume, asked.read_only)),
        }
        Scope::Vms(targets)
    }
}

impl Scoped for rpc::AttachNic {
    fn scope<'a>(request: &'a Self::Request, state: &'a State) -> Scope<'a> {
        let name = request.nic.as_ref().map_or("", |nic| &nic.network);
        let mut targets = vec![vm(state, "vm", &request.vm), network(state, "nic.network", name)];
        targets.extend(allowances(
            "nic",
            request.nic.as_ref().is_some_and(VmNic::has_allowances),
        ));
        Scope::Vms(targets)
    }
}

impl Scoped for rpc::SetNic {
    fn scope<'a>(request: &'a Self::Request, state: &'a State) -> Scope<'a> {
        let mut targets = vec![vm(state, "vm", &request.vm)];
        for (field, list) in [
            ("addresses", &request.addresses),
            ("macs", &request.macs),
            ("vlans", &request.vlans),
        ] {
            targets.extend(allowances(field, list.is_some()));
        }
        if let Some(name) = &request.network {
            targets.push(network(state, "network", name));
            let is_named = |nic: &VmNic| {
                request.nic.is_empty()
                    || request.nic == nic.network
                    || request.nic.eq_ignore_ascii_case(&nic.mac)
            };
            let mut nics = state
                .vm(&request.vm)
                .into_iter()
                .flat_map(|vm| &vm.spec)
                .flat_map(|spec| &spec.nics);
            // A network change must authorize the NIC's allowances again: they were granted for the old network.
            let moves_them = nics.any(|nic| is_named(nic) && nic.has_allowances() && nic.network != *name);
            targets.extend(allowances("network", moves_them));
        }
        Scope::Vms(targets)
    }
}

/// Allowances need a cluster-wide operator, because they let a guest impersonate another machine.
fn allowances<'a>(field: &str, are_given: bool) -> Option<Target<'a>> {
    are_given.then(|| {
        beyond_teams(
            field,
            "allowing a NIC further addresses, MACs or VLANs in a network",
        )
    })
}

impl Scoped for rpc::ListImages {
    fn scope<'a>(_: &'a Self::Request, state: &'a State) -> Scope<'a> {
        match state.feature_level() >= TEAM_STORAGE {
            true => Scope::Visible,
            false => Scope::Cluster,
        }
    }
}

impl Scoped for rpc::CreateVolume {
    fn scope<'a>(request: &'a Self::Request, state: &'a State) -> Scope<'a> {
        let Some(new) = request
            .volume
            .as_ref()
            .filter(|_| state.feature_level() >= TEAM_STORAGE)
        else {
            return Scope::Cluster;
        };
        // Teams may not use NBD exports, because an export can point to any storage server and any team's data.
        if new.is_on_export() {
            return Scope::Vms(vec![beyond_teams("volume.export", "a volume on an NBD export")]);
        }
        if new.backup_excluded {
            return Scope::Vms(vec![beyond_teams(
                "volume.backup_excluded",
                "a volume that is excluded from backups",
            )]);
        }
        let mut targets = Vec::from_iter(private_image(state, "volume.image", &new.image));
        // Without a label, `apply` gives the volume to the caller's team.
        if !new.kept_for.is_empty() {
            targets.push(teams("volume.kept_for", &new.kept_for));
        }
        match targets.is_empty() {
            true => Scope::Visible,
            false => Scope::Vms(targets),
        }
    }
}

impl Scoped for rpc::DeleteVolume {
    fn scope<'a>(request: &'a Self::Request, state: &'a State) -> Scope<'a> {
        if state.feature_level() < TEAM_STORAGE {
            return Scope::Cluster;
        }
        let mut targets = vec![volume(state, "name", &request.name)];
        if state
            .volume(&request.name)
            .is_some_and(|known| known.is_on_export())
        {
            targets.push(beyond_teams("name", "deleting a volume on an NBD export"));
        } else if !request.remove_content {
            // Teams must also delete the data, which would otherwise fill the pool without counting against a quota.
            targets.push(beyond_teams(
                "remove_content",
                "keeping the data of a deleted volume",
            ));
        }
        Scope::Vms(targets)
    }
}

impl Scoped for rpc::ResizeVolume {
    fn scope<'a>(request: &'a Self::Request, state: &'a State) -> Scope<'a> {
        Scope::Vms(vec![
            volume(state, "name", &request.name),
            readers(state, "name", &request.name, "resizing"),
        ])
    }
}

impl Scoped for rpc::RenameVolume {
    fn scope<'a>(request: &'a Self::Request, state: &'a State) -> Scope<'a> {
        Scope::Vms(vec![
            volume(state, "name", &request.name),
            readers(state, "name", &request.name, "renaming"),
        ])
    }
}

impl Scoped for rpc::SetVolumeProtection {
    fn scope<'a>(request: &'a Self::Request, state: &'a State) -> Scope<'a> {
        Scope::Vms(vec![
            volume(state, "name", &request.name),
            readers(state, "name", &request.name, "changing the protection of"),
        ])
    }
}

impl Scoped for rpc::ExportVolume {
    fn scope<'a>(request: &'a Self::Request, state: &'a State) -> Scope<'a> {
        if request.snapshot.is_empty() {
            return Scope::Vms(vec![volume(state, "volume", &request.volume)]);
        }
        let known = exported_snapshot(state, &request.snapshot).ok();
        let mut targets = vec![of_snapshot(state, known, "snapshot", &request.snapshot)];
        let disks = known.map(SavedDisks::of_snapshot);
        targets.extend(disks.and_then(|disks| disks.target(state, "volume", &request.volume)));
        Scope::Vms(targets)
    }
}

impl Scoped for rpc::GetSnapshot {
    fn scope<'a>(request: &'a Self::Request, state: &'a State) -> Scope<'a> {
        Scope::Vms(vec![snapshot(state, &request.vm, "name", &request.name)])
    }
}

impl Scoped for rpc::DeleteSnapshot {
    fn scope<'a>(request: &'a Self::Request, state: &'a State) -> Scope<'a> {
        Scope::Vms(vec![snapshot(state, &request.vm, "name", &request.name)])
    }
}

impl Scoped for rpc::RestoreVm {
    fn scope<'a>(request: &'a Self::Request, state: &'a State) -> Scope<'a> {
        // As for a migration, choosing a pool needs a role for the whole cluster.
        if !request.pool.is_empty() {
            return Scope::Cluster;
        }
        if let Ok(source) = state.snapshot_of(&request.vm, &request.snapshot, "snapshot")
            && !source.clone_team.is_empty()
            && !request.clone.is_empty()
        {
            return Scope::Vms(vec![template_of_team(state, &request.vm, &source.clone_team)]);
        }
        let mut targets = vec![snapshot(state, &request.vm, "snapshot", &request.snapshot)];
        if request.clone.is_empty() {
            targets.push(vm(state, "vm", &request.vm));
        }
        if let Ok(source) = state.snapshot_of(&request.vm, &request.snapshot, "snapshot")
            && let Some(saved) = &source.spec
        {
            // A restore in place keeps the VM's labels and rules.
            if !request.clone.is_empty() {
                let labels = labels_of_snapshot(state, source);
                // From level `CHECKED_CALLERS` on, `apply` drops labels that the caller may not assign, so skip their check.
                let exempt = if state.feature_level() >= CHECKED_CALLERS {
                    labels
                } else {
                    &[]
                };
                targets.push(new_vm("clone", exempt, Cow::Borrowed(labels)));
                let (rules, has_source) = (
                    rules_of_clone(state, source),
                    state.vm_of_snapshot(source).is_some(),
                );
                targets.extend(groups_of_clone(state, "snapshot", rules, has_source));
            }
            targets.extend(restored_devices(state, saved, request.clone.is_empty()));
        }
        Scope::Vms(targets)
    }
}

impl Scoped for rpc::CloneVm {
    fn scope<'a>(request: &'a Self::Request, state: &'a State) -> Scope<'a> {
        // As for a migration, choosing a pool needs a role for the whole cluster.
        if !request.pool.is_empty() {
            return Scope::Cluster;
        }
        if !request.team.is_empty() {
            return Scope::Vms(vec![template_of_team(state, &request.vm, &request.team)]);
        }
        match template(state, &request.vm) {
            // `apply` makes the other checks if the caller turns out to operate the VM.
            Some(target) => Scope::Vms(vec![target]),
            None => own_clone_scope(state, request),
        }
    }
}

/// The scope of a clone by an operator of the VM.
pub(crate) fn own_clone_scope<'a>(state: &'a State, request: &CloneVmRequest) -> Scope<'a> {
    let mut targets = vec![vm(state, "vm", &request.vm)];
    if let Some(spec) = state.vm(&request.vm).and_then(|source| source.spec.as_ref()) {
        // Exempt the inherited labels from the check: `apply` drops labels that the caller may not assign.
        targets.push(new_vm(
            "clone",
            &spec.labels,
            Cow::Borrowed(spec.labels.as_slice()),
        ));
        targets.extend(groups_of_clone(state, "vm", &spec.rules, true));
        targets.extend(restored_devices(state, spec, false));
    }
    Scope::Vms(targets)
}

impl Scoped for rpc::CancelOperation {
    fn scope<'a>(request: &'a Self::Request, state: &'a State) -> Scope<'a> {
        cancel_scope(state, &request.id, None)
    }
}

/// A user may cancel the operations that its own client runs. Without a `caller`, that check is left to `apply`.
pub(crate) fn cancel_scope<'a>(state: &'a State, id: &str, caller: Option<&str>) -> Scope<'a> {
    match state.operation(id).and_then(|found| found.client()) {
        Some(client) if caller.is_none_or(|caller| caller == client) => Scope::Visible,
        _ => Scope::Vms(operation(state, id)),
    }
}

impl Scoped for rpc::MigrateVm {
    fn scope<'a>(request: &'a Self::Request, state: &'a State) -> Scope<'a> {
        // Like moving a volume, choosing a pool needs a role for the whole cluster.
        if !request.pool.is_empty() {
            return Scope::Cluster;
        }
        let mut targets = vec![vm(state, "vm", &request.vm)];
        if let Some(known) = state.vm(&request.vm).filter(|_| !request.upgrade) {
            targets.extend(moved_volumes(state, known, &request.to));
        }
        Scope::Vms(targets)
    }
}

impl Scoped for rpc::MoveVm {
    fn scope<'a>(request: &'a Self::Request, state: &'a State) -> Scope<'a> {
        if !request.pool.is_empty() {
            return Scope::Cluster;
        }
        let mut targets = vec![vm(state, "vm", &request.vm)];
        if let Some(known) = state.vm(&request.vm) {
            targets.extend(moved_volumes(state, known, &request.to));
        }
        Scope::Vms(targets)
    }
}

impl Scoped for rpc::ForecastMigration {
    fn scope<'a>(request: &'a Self::Request, state: &'a State) -> Scope<'a> {
        rpc::MigrateVm::scope(request, state)
    }
}

/// The targets for a VM update: the VM with its old and new labels, and the placement groups that it joins.
fn changed<'a>(
    state: &'a State,
    name: &str,
    set: &[String],
    remove: &[String],
    rules: &'a [PlacementRule],
) -> Vec<Target<'a>> {
    let mut targets = vec![vm(state, "vm", name)];
    let known = state.vm(name).map(labels_of).unwrap_or_default();
    // An invalid label change is rejected later.
    if let Ok(labels) = changed_labels(known, ("set_labels", set), ("remove_labels", remove))
        && labels != known
    {
        targets.push(new_vm("set_labels", known, Cow::Owned(labels)));
    }
    let now = state.vm(name).and_then(|vm| vm.spec.as_ref());
    targets.extend(groups(state, "rules", rules, now.map_or(&[], |spec| &spec.rules)));
    targets
}

#[cfg(test)]
mod tests {
    use drover_proto::v1::{CreateVmRequest, VmDisk, VmNic, VmSpec};

    use super::*;

    #[test]
    fn creating_vm_with_too_many_devices_has_cluster_scope() {
        let scope_of = |nics: usize, disks: usize| {
            let spec = VmSpec {
                nics: vec![VmNic::default(); nics],
                disks: vec![
                    VmDisk {
                        read_only: true,
                        ..VmDisk::default()
                    };
                    disks
                ],
                ..VmSpec::default()
            };
            let request = CreateVmRequest {
                spec: Some(spec),
                ..CreateVmRequest::default()
            };
            match rpc::CreateVm::scope(&request, &State::default()) {
                Scope::Vms(targets) => Some(targets.len()),
                Scope::Cluster | Scope::Visible => None,
            }
        };
        assert_eq!(scope_of(NICS_MAX, DISKS_MAX), Some(1 + NICS_MAX + DISKS_MAX));
        assert_eq!(scope_of(NICS_MAX + 1, 0), None);
        assert_eq!(scope_of(0, DISKS_MAX + 1), None);
    }
}
