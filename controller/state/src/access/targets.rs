//! The objects of a request, and the VMs whose labels decide whether a label-scoped role may access them.
//!
//! Using an object needs the role for one VM that has it; changing it needs the role for all dependent VMs. A device
//! that is being detached cannot be attached to another VM, because the guest decides how long a detach takes.

use std::borrow::Cow;
use std::collections::BTreeSet;

use drover_proto::v1::{
    PlacementRule, PlacementRuleKind, Publication, Snapshot, Vm, VmDisk, VmNic, VmSpec, Volume,
};
use drover_proto::{ApiError, Code};

use super::images::is_for_all_teams;
use super::publications::{is_for, published};
use crate::dependents::snapshot_reads;
use crate::hosts::host_name;
use crate::levels::{OPERATIONS, PENDING_DETACHES, PUBLISHED_IMAGES, SAFE_RESTORES};
use crate::operations::operation_not_found;
use crate::requests::labels::labels_of;
use crate::scheduling::affinity::group_members;
use crate::state::{State, host_of, occupies};
use crate::storage::images::{image_on, is_download};
use crate::storage::local_pools::pool_owner;
use crate::storage::snapshots::labels_of_snapshot;

/// An object to authorize: a VM, or a resource that VMs use.
pub struct Target<'a> {
    /// The labels of each VM that uses the object.
    pub(crate) vms: Vec<Cow<'a, [String]>>,
    /// Whether the caller needs the role for all of `vms`, instead of for at least one.
    pub(crate) needs_all: bool,
    /// Whether the role for any label is enough.
    pub(crate) is_for_all_teams: bool,
    /// The error if the caller can see none of `vms` or, with `needs_all`, lacks the role for any VM. Names no VM.
    pub(crate) refusal: ApiError,
    /// The current labels of a VM that gets new labels. The caller must be allowed to add each new label.
    pub(crate) labels_before: Option<&'a [String]>,
}

pub(super) fn one_of<'a>(vms: impl IntoIterator<Item = &'a [String]>, refusal: ApiError) -> Target<'a> {
    Target {
        vms: vms.into_iter().map(Cow::Borrowed).collect(),
        needs_all: false,
        is_for_all_teams: false,
        refusal,
        labels_before: None,
    }
}

fn all_of<'a>(vms: impl IntoIterator<Item = &'a [String]>, refusal: ApiError) -> Target<'a> {
    Target {
        needs_all: true,
        ..one_of(vms, refusal)
    }
}

/// Extends the target to the teams of a publication.
fn or_published<'a>(mut target: Target<'a>, publication: Option<&'a Publication>) -> Target<'a> {
    if let Some(publication) = publication {
        target.vms.extend(publication.teams.chunks(1).map(Cow::Borrowed));
        target.is_for_all_teams = publication.all_teams;
    }
    target
}

/// The error for a request whose `field` names an unknown object. `what` is the explanation in the message.
pub fn not_found(code: Code, field: &str, value: &str, what: &str) -> ApiError {
    let shown: String = value.chars().take(80).collect();
    ApiError::new(code, format!("{field} is {shown:?}; {what}")).field(field)
}

/// The error for an object that is hidden from the caller or does not exist. The two cases look the same.
fn hidden(code: Code, field: &str, name: &str) -> ApiError {
    not_found(code, field, name, "nothing that your roles show has this name")
}

fn denied(field: &str, message: impl Into<String>) -> ApiError {
    ApiError::new(Code::Denied, message).field(field)
}

pub(super) fn vm<'a>(state: &'a State, field: &str, name: &str) -> Target<'a> {
    one_of(
        state.vm(name).map(labels_of),
        hidden(Code::VmNotFound, field, name),
    )
}

/// The target for cloning a published VM. `None` if it is not published.
pub(super) fn template<'a>(state: &'a State, name: &str) -> Option<Target<'a>> {
    let publication = published(state, "vm", name)?;
    Some(or_published(vm(state, "vm", name), Some(publication)))
}

/// The target for cloning a published VM for one team.
pub(super) fn template_of_team<'a>(state: &State, name: &str, team: &'a String) -> Target<'a> {
    let is_published = published(state, "vm", name).is_some_and(|publication| is_for(publication, team));
    let labels = is_published.then_some(std::slice::from_ref(team));
    one_of(labels, hidden(Code::VmNotFound, "vm", name))
}

/// The target for a VM with the labels that it will have after the request.
pub(super) fn new_vm<'a>(field: &str, before: &'a [String], labels: Cow<'a, [String]>) -> Target<'a> {
    let message = "your roles are for VMs with certain labels, and this VM would have none of them";
    Target {
        vms: vec![labels],
        needs_all: false,
        is_for_all_teams: false,
        refusal: denied(field, message),
        labels_before: Some(before),
    }
}

pub(super) fn migration<'a>(state: &'a State, id: &str) -> Target<'a> {
    let vm = state
        .migration(id)
        .and_then(|migration| state.vm_of_migration(migration));
    one_of(vm.map(labels_of), hidden(Code::MigrationNotFound, "id", id))
}

/// One target for each VM of the operation. An operation without VMs needs a cluster-wide role.
pub(super) fn operation<'a>(state: &'a State, id: &str) -> Vec<Target<'a>> {
    let vms = state
        .operation(id)
        .map_or_else(Vec::new, |found| found.labels(state));
    let target = |labels: Option<&'a [String]>| one_of(labels, operation_not_found(id));
    if vms.is_empty() {
        return vec![target(None)];
    }
    vms.into_iter().map(Some).map(target).collect()
}

pub(super) fn snapshot<'a>(state: &'a State, vm: &str, field: &str, name: &str) -> Target<'a> {
    of_snapshot(state, state.snapshot_of(vm, name, field).ok(), field, name)
}

pub(super) fn of_snapshot<'a>(
    state: &'a State,
    known: Option<&'a Snapshot>,
    field: &str,
    name: &str,
) -> Target<'a> {
    let labels = known.map(|snapshot| labels_of_snapshot(state, snapshot));
    let hint = "nothing that your roles show has this name; for a snapshot of a deleted VM, specify its id";
    one_of(labels, not_found(Code::SnapshotNotFound, field, name, hint))
}

pub(super) fn network<'a>(state: &'a State, field: &str, name: &str) -> Target<'a> {
    let stays = |nic: &VmNic| nic.network == name && !nic.unplugged && nic.detach_revision == 0;
    let has = |spec: &VmSpec| spec.nics.iter().any(stays);
    let vms = state
        .vms_in_network(name)
        .filter(|vm| vm.spec.as_ref().is_some_and(has));
    let used = one_of(vms.map(labels_of), hidden(Code::NetworkNotFound, field, name));
    or_published(used, published(state, "network", name))
}

/// The labels of each VM whose disk on the volume satisfies `counts`; the volume's `kept_for` if no VM uses it.
pub(crate) fn holders<'a>(state: &'a State, name: &str, counts: fn(&VmDisk) -> bool) -> Vec<&'a [String]> {
    let mut vms = state.vms_with_volume(name).peekable();
    if vms.peek().is_none() {
        let kept_for = state.volume(name).map(|volume| volume.kept_for.as_slice());
        return Vec::from_iter(kept_for);
    }
    let has = |spec: &VmSpec| spec.disks.iter().any(|disk| disk.volume == name && counts(disk));
    vms.filter(|vm| vm.spec.as_ref().is_some_and(has))
        .map(labels_of)
        .collect()
}

pub(super) fn volume<'a>(state: &'a State, field: &str, name: &str) -> Target<'a> {
    one_of(
        holders(state, name, |_| true),
        hidden(Code::VolumeNotFound, field, name),
    )
}

/// Like [`volume`], but ignores disks that are being detached.
fn attachable<'a>(state: &'a State, field: &str, name: &str) -> Target<'a> {
    one_of(
        holders(state, name, |disk| disk.detach_revision == 0),
        hidden(Code::VolumeNotFound, field, name),
    )
}

/// The authorization target for the team `labels` that will own a new volume.
pub(super) fn teams<'a>(field: &str, labels: &'a [String]) -> Target<'a> {
    let message = "a new volume must be for a label of which you are an operator; see `ctl whoami`";
    all_of(labels.chunks(1), denied(field, message))
}

/// A target for an action that needs a cluster-wide operator.
pub(super) fn beyond_teams<'a>(field: &str, what: &str) -> Target<'a> {
    let message = format!("{what} needs an operator of the whole cluster");
    one_of(None, denied(field, message))
}

/// The target for an image that a request chooses, unless all teams may use it. A missing image gets the error of a private one.
pub(super) fn private_image<'a>(state: &'a State, field: &str, name: &str) -> Option<Target<'a>> {
    let is_open = state.settings().team_images;
    let exists = || state.hosts().any(|host| image_on(host, name).is_some());
    if name.is_empty() || is_open && exists() && is_for_all_teams(state, name) {
        return None;
    }
    let refusal = if is_open {
        hidden(Code::ImageNotFound, field, name)
    } else {
        let message = "no image of this name is published to your team; see `ctl image list`, or ask an administrator for `ctl publication add image NAME` or `ctl cluster set --team-images on`";
        denied(field, message)
    };
    Some(or_published(
        one_of(None, refusal),
        published(state, "image", name),
    ))
}

/// The authorization target for changing a volume: the VMs and snapshots that read the volume.
pub(super) fn readers<'a>(state: &'a State, field: &str, name: &str, change: &str) -> Target<'a> {
    let snapshots = state
        .snapshots()
        .filter(|snapshot| snapshot_reads(state, snapshot, name));
    let snapshots = snapshots.map(|snapshot| labels_of_snapshot(state, snapshot));
    let message = format!(
        "volume {name} is shared with VMs or snapshots outside your roles; {change} it needs an operator of the whole cluster"
    );
    all_of(
        state.vms_with_volume(name).map(labels_of).chain(snapshots),
        denied(field, message),
    )
}

/// The targets for attaching a volume as a new disk.
pub(super) fn disk<'a>(state: &'a State, field: &str, name: &str, read_only: bool) -> Vec<Target<'a>> {
    let mut targets = vec![attachable(state, field, name)];
    if !read_only {
        // Reject write access here, because `apply` would allow it if the last reader were detached meanwhile.
        let message = format!("your VMs only read volume {name}: attach it as {name}:ro");
        let refusal = ApiError::new(Code::VolumeInUse, message).field(field);
        targets.push(one_of(holders(state, name, |disk| !disk.read_only), refusal));
        targets.push(readers(state, field, name, "writing to"));
    }
    targets
}

/// The target for withdrawing the detach of a disk of `vm`: the teams that would still have the volume afterwards. So a team
/// cannot take back a volume that an operator of the whole cluster detaches. `None` if no such detach is pending.
///
/// The refusal admits that the volume exists, so the target for `vm` must come first.
pub(super) fn withdrawn_disk<'a>(state: &'a State, vm: &str, field: &str, name: &str) -> Option<Target<'a>> {
    let mut disks = state.vm(vm)?.spec.iter().flat_map(|spec| &spec.disks);
    let pending = disks.find(|disk| disk.volume == name && disk.detach_revision > 0)?;
    (state.feature_level() >= PENDING_DETACHES).then(|| {
        let message = format!(
            "volume {name} is being detached from {vm}, and your team does not keep it; withdrawing the detach needs an operator of the whole cluster"
        );
        let refusal = denied(field, message);
        let kept_for = state.volume(name).map(|volume| volume.kept_for.as_slice());
        match pending.read_only {
            true => one_of(holders(state, name, |disk| disk.detach_revision == 0), refusal),
            false => one_of(kept_for, refusal),
        }
    })
}

/// The read-only volumes that a migration to host `to` (any host if empty) would move to another pool.
pub(super) fn moved_volumes<'a>(state: &'a State, vm: &Vm, to: &str) -> Vec<Target<'a>> {
    let host = |name: &str| state.host(name).and_then(|host| host.spec.as_ref());
    let moves = |volume: &&Volume| match host(to) {
        _ if volume.is_on_export() => false,
        Some(to) => !to.pools.contains(&volume.pool),
        None => pool_owner(state, &volume.pool)
            .is_some_and(|owner| !occupies(vm) || host_name(owner) == host_of(vm)),
    };
    let disks = vm
        .spec
        .iter()
        .flat_map(|spec| &spec.disks)
        .filter(|disk| disk.read_only);
    disks
        .filter_map(|disk| state.volume(&disk.volume))
        .filter(moves)
        .map(|volume| readers(state, "to", &volume.name, "the target lacks its pool, and moving"))
        .collect()
}

/// The networks and existing volumes that a restore attaches. The caller may have lost access since the snapshot.
pub(super) fn restored_devices<'a>(state: &'a State, saved: &VmSpec, in_place: bool) -> Vec<Target<'a>> {
    let lost = |target: Target<'a>, kind: &str, name: &str| {
        let message = format!(
            "the snapshot needs {kind} {name}, which none of your VMs has now; an operator of the whole cluster can restore it"
        );
        Target {
            refusal: denied("snapshot", message),
            ..target
        }
    };
    // From level `SAFE_RESTORES` on, `apply` restores only into volumes that the VM still has.
    let overwrites_any = in_place && state.feature_level() < SAFE_RESTORES;
    let disks = saved
        .guest_disks()
        .filter(|disk| disk.read_only || overwrites_any);
    let disks = disks.map(|disk| {
        lost(
            attachable(state, "snapshot", &disk.volume),
            "volume",
            &disk.volume,
        )
    });
    let nics = saved
        .nics
        .iter()
        .map(|nic| lost(network(state, "snapshot", &nic.network), "network", &nic.network));
    disks.chain(nics).collect()
}

/// The targets for joining placement groups (in `asked`, not in `now`): their members, which a new member constrains.
pub(super) fn groups<'a>(
    state: &'a State,
    field: &str,
    asked: &'a [PlacementRule],
    now: &[PlacementRule],
) -> Vec<Target<'a>> {
    let remedy = "choose another name, or ask an operator of the whole cluster";
    joined_groups(state, field, asked, now, remedy)
}

/// Like [`groups`], for a clone, which inherits its rules: from a VM if `has_source`, else from a snapshot.
pub(super) fn groups_of_clone<'a>(
    state: &'a State,
    field: &str,
    rules: &'a [PlacementRule],
    has_source: bool,
) -> Vec<Target<'a>> {
    // The audit log stores the error message, so it must stay the same at lower feature levels.
    if state.feature_level() < OPERATIONS {
        return groups(state, field, rules, &[]);
    }
    let remedy = match has_source {
        true => {
            "a clone joins the groups of its source: ask an operator of the whole cluster to create it, or first remove the source's rules with `ctl vm set VM --no-rules` (REST: `clear_rules`)"
        }
        false => {
            "the new VM joins the groups in the snapshot: ask an operator of the whole cluster to restore it"
        }
    };
    joined_groups(state, field, rules, &[], remedy)
}

fn joined_groups<'a>(
    state: &'a State,
    field: &str,
    asked: &'a [PlacementRule],
    now: &[PlacementRule],
    remedy: &str,
) -> Vec<Target<'a>> {
    let mut known: BTreeSet<(i32, &str)> = now.iter().map(|rule| (rule.kind, rule.name.as_str())).collect();
    let joined = asked
        .iter()
        // Skip unknown rule kinds to avoid extra scans of the group. `apply` rejects them anyway.
        .filter(|rule| PlacementRuleKind::try_from(rule.kind).is_ok())
        .filter(|&rule| known.insert((rule.kind, rule.name.as_str())));
    let members = |rule: &'a PlacementRule| {
        let message = format!(
            "placement group {} has VMs outside your roles, and joining it could block their failover; {remedy}",
            rule.name
        );
        all_of(group_members(state, rule).map(labels_of), denied(field, message))
    };
    joined
        .map(members)
        .filter(|target| !target.vms.is_empty())
        .collect()
}

/// The target for changing a VM's kernel, initrd or CD from `now` to `name`. A VM keeps its images without a publication.
pub(super) fn chosen_image<'a>(state: &'a State, field: &str, name: &str, now: &str) -> Option<Target<'a>> {
    if name == now || state.feature_level() < PUBLISHED_IMAGES {
        return None;
    }
    private_image(state, field, name)
}

/// The targets for a VM's kernel, initrd and CD, each with its field. `now`: the VM's specification, if it exists.
pub(super) fn boot_images<'a>(
    state: &'a State,
    [kernel, ram_disk, medium]: [(&str, &str); 3],
    now: Option<&VmSpec>,
) -> Vec<Target<'a>> {
    let chosen = |(field, name): (&str, &str), of: fn(&VmSpec) -> &str| {
        chosen_image(state, field, name, now.map_or("", of))
    };
    let targets = [
        chosen(kernel, |spec| &spec.kernel),
        match state.feature_level() >= PUBLISHED_IMAGES {
            true => chosen(ram_disk, |spec| &spec.initrd),
            false => initrd(state, ram_disk.0, ram_disk.1),
        },
        match is_download(medium.1) {
            true => downloaded_cd(state, medium.0, medium.1),
            false => chosen(medium, |spec| &spec.cdrom),
        },
    ];
    targets.into_iter().flatten().collect()
}

/// The target for loading a non-initrd image as an initrd. The guest could read it, and it may be another team's disk.
pub(super) fn initrd<'a>(state: &'a State, field: &str, name: &str) -> Option<Target<'a>> {
    let mut copies = state.hosts().filter_map(|host| image_on(host, name));
    if name.is_empty() || copies.all(|image| image.kind == "initrd") {
        return None;
    }
    let message =
        format!("image {name} is not an initrd; loading it as one needs an operator of the whole cluster");
    let users = one_of(state.vms_with_medium(name).map(labels_of), denied(field, message));
    let publication = published(state, "image", name).filter(|_| state.feature_level() >= PUBLISHED_IMAGES);
    Some(or_published(users, publication))
}

/// The authorization target for a CD downloaded for one VM.
fn downloaded_cd<'a>(state: &'a State, field: &str, name: &str) -> Option<Target<'a>> {
    let has = |snapshot: &&Snapshot| snapshot.spec.as_ref().is_some_and(|spec| spec.cdrom == name);
    let snapshots = state
        .snapshots()
        .filter(has)
        .map(|snapshot| labels_of_snapshot(state, snapshot));
    let vms = state.vms_with_medium(name).map(labels_of).chain(snapshots);
    // Allow a download that no VM has inserted yet: its random name protects it.
    let users = Some(one_of(vms, hidden(Code::ImageNotFound, field, name)));
    let publication = published(state, "image", name).filter(|_| state.feature_level() >= PUBLISHED_IMAGES);
    Some(or_published(
        users.filter(|target| !target.vms.is_empty())?,
        publication,
    ))
}
