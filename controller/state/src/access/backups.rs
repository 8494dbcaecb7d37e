//! Authorization scopes of backup requests. The API knows only the request. `apply` also knows the backup that the
//! leader has found, and checks the restored VM like a request to create a VM.

use std::borrow::Cow;

use drover_proto::v1::{AttachVmBackup, RestoreVmBackup, RestoreVmBackupRequest};
use drover_proto::{ApiError, Code, rpc};

use super::scope::{Scope, Scoped};
use super::targets::{Target, chosen_image, groups, initrd, network, new_vm, one_of, vm};
use crate::backups::backups_not_found;
use crate::backups::saved::source_uuid;
use crate::fields::quoted;
use crate::levels::COPY_RULES;
use crate::limits::{INITRD_BACKUP_SLOT, KERNEL_BACKUP_SLOT, NICS_MAX, PLACEMENT_RULES_MAX};
use crate::state::{State, spec_of};

/// The authorization target for the backups of VM `uuid`. `asked` is the name or UUID given in the request.
pub(crate) fn backups_of<'a>(state: &'a State, uuid: &str, asked: &str) -> Target<'a> {
    let labels = state.backup_owner(uuid).map(|(_, labels)| labels);
    one_of(labels, backups_not_found(asked))
}

fn backups_named<'a>(state: &'a State, asked: &str) -> Target<'a> {
    match state.backed_up_uuids(asked).as_slice() {
        [uuid] => backups_of(state, uuid, asked),
        _ => one_of(None, backups_not_found(asked)),
    }
}

/// The scope of `targets`, or the cluster scope if `pool` is set: choosing a pool needs a cluster-wide role.
fn unless_pool<'a>(pool: &str, targets: Vec<Target<'a>>) -> Scope<'a> {
    match pool {
        "" => Scope::Vms(targets),
        _ => Scope::Cluster,
    }
}

impl Scoped for rpc::CreateVmBackup {
    fn scope<'a>(request: &'a Self::Request, state: &'a State) -> Scope<'a> {
        Scope::Vms(vec![backups_named(state, &request.vm)])
    }
}

impl Scoped for rpc::VerifyVmBackups {
    fn scope<'a>(request: &'a Self::Request, state: &'a State) -> Scope<'a> {
        Scope::Vms(vec![backups_named(state, &request.vm)])
    }
}

impl Scoped for rpc::RestoreVmBackup {
    fn scope<'a>(request: &'a Self::Request, state: &'a State) -> Scope<'a> {
        unless_pool(&request.pool, vec![backups_named(state, &request.vm)])
    }
}

impl Scoped for rpc::AttachVmBackup {
    fn scope<'a>(request: &'a Self::Request, state: &'a State) -> Scope<'a> {
        let targets = vec![backups_named(state, &request.vm), vm(state, "to", &request.to)];
        unless_pool(&request.pool, targets)
    }
}

pub(crate) fn attachment_scope<'a>(state: &'a State, attach: &'a AttachVmBackup) -> Scope<'a> {
    let Some(asked) = &attach.asked else {
        return Scope::Cluster;
    };
    let source = backups_of(state, source_uuid(attach.source.as_ref()), &asked.vm);
    unless_pool(&asked.pool, vec![source, vm(state, "to", &asked.to)])
}

/// The network to which a restore maps the NICs of network `from`. Empty if the restore omits them.
pub(crate) fn mapped<'a>(asked: &'a RestoreVmBackupRequest, from: &'a str) -> &'a str {
    let mapping = asked.networks.iter().find(|mapping| mapping.from == from);
    mapping.map_or(from, |mapping| mapping.to.as_str())
}

/// The target for a restored NIC's network. The error does not reveal whether the network exists.
fn restored_network<'a>(state: &'a State, name: &str) -> Target<'a> {
    let message = format!(
        "none of your VMs is in network {}; choose another one with `--network OLD=NEW`, omit the NICs with `--network OLD=` (REST: `networks`), or ask an operator of the whole cluster to restore the backup",
        quoted(name)
    );
    Target {
        refusal: ApiError::new(Code::NetworkNotFound, message).field("networks"),
        ..network(state, "networks", name)
    }
}

pub(crate) fn restore_scope<'a>(state: &'a State, restore: &'a RestoreVmBackup) -> Scope<'a> {
    let source = restore.source.as_ref();
    let saved = source.and_then(|source| source.vm.as_ref()?.spec.as_ref());
    let Some((asked, saved)) = restore.asked.as_ref().zip(saved) else {
        return Scope::Cluster;
    };
    // Skip the costly per-item checks if there are too many NICs or rules: `apply` rejects the request anyway.
    if saved.nics.len() > NICS_MAX || saved.rules.len() > PLACEMENT_RULES_MAX {
        return Scope::Cluster;
    }
    let uuid = source_uuid(source);
    let mut targets = vec![backups_of(state, uuid, &asked.vm)];
    // Restoring single volumes gives the VM no network and no image.
    if !asked.volumes.is_empty() {
        return unless_pool(&asked.pool, targets);
    }
    // A restore in place keeps the VM's labels and rules.
    if !asked.new_name.is_empty() || state.vm_with_uuid(uuid).is_none() {
        let labels = state.backup_owner(uuid).map_or(&[][..], |(_, labels)| labels);
        // Exempt the inherited labels from the check: `apply` drops labels that the caller may not assign.
        targets.push(new_vm("new_name", labels, Cow::Borrowed(labels)));
        // The new VM joins the original's current groups.
        let rules = match state.vm_with_uuid(uuid) {
            Some(original) if state.feature_level() >= COPY_RULES => &spec_of(original).rules,
            _ => &saved.rules,
        };
        targets.extend(groups(state, "backup", rules, &[]));
    }
    let networks = saved.nics.iter().map(|nic| mapped(asked, &nic.network));
    targets.extend(
        networks
            .filter(|name| !name.is_empty())
            .map(|name| restored_network(state, name)),
    );
    targets.extend(initrd(state, "backup", &saved.initrd));
    // The VM gets an image with the saved content. Only if the backup lacks it does the name choose one.
    let disks = source.and_then(|source| source.backup.as_ref());
    let disks = disks.map_or(&[][..], |backup| &backup.disks);
    let now = state.vm_with_uuid(uuid).map(spec_of);
    for (slot, name, now) in [
        (
            KERNEL_BACKUP_SLOT,
            &saved.kernel,
            now.map_or("", |now| &now.kernel),
        ),
        (
            INITRD_BACKUP_SLOT,
            &saved.initrd,
            now.map_or("", |now| &now.initrd),
        ),
    ] {
        if disks.iter().all(|disk| disk.slot != slot) {
            targets.extend(chosen_image(state, "backup", name, now));
        }
    }
    unless_pool(&asked.pool, targets)
}

/// The scope of inserting the CD that a backup names. The backup lacks its content, and the name may have been reused.
pub(crate) fn saved_cd_scope<'a>(state: &'a State, name: &str) -> Scope<'a> {
    Scope::Vms(Vec::from_iter(chosen_image(state, "backup", name, "")))
}
