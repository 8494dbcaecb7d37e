//! What depends on an object that is to be deleted, and what a deleted VM leaves behind. `references` has the rules.

use std::collections::BTreeSet;

use drover_proto::text::Text;
use drover_proto::v1::{LeftBehind, Snapshot, SnapshotPhase, Vm, VmSpec, Volume};
use drover_proto::{ApiError, Code, text};

use crate::fields::{listed, listed_texts};
use crate::levels::{IDENTITIES, TEAM_VOLUMES};
use crate::operations::kinds::CLONE;
use crate::reasons::{snapshot_name, vm_name};
use crate::state::{State, host_of, is_importing, occupies, spec_of, specs_of};
use crate::storage::local_pools::pools_lost_with;
use crate::storage::snapshots::{is_unchanged, is_usable, snapshot_spec};

/// The VMs and snapshots that need an object, as words for a message.
fn users<'a>(
    state: &State,
    vms: impl Iterator<Item = &'a Vm>,
    snapshot_needs: impl Fn(&Snapshot) -> bool,
) -> Vec<Text> {
    let vms = vms.map(|vm| text!["VM ", vm_name(vm)]);
    let snapshots = state.snapshots().filter(|snapshot| {
        state.feature_level >= IDENTITIES && is_usable(snapshot) && snapshot_needs(snapshot)
    });
    let snapshots = snapshots.map(|snapshot| text!["snapshot ", snapshot_name(snapshot, &snapshot.id)]);
    vms.chain(snapshots).collect()
}

fn refuse_if_used(code: Code, object: &str, users: &[Text], remedy: &str) -> Result<(), ApiError> {
    if users.is_empty() {
        return Ok(());
    }
    let message = text![object, " is used by ", listed_texts(users), ": ", remedy];
    Err(ApiError::typed(code, message).field("name"))
}

/// Whether the snapshot can be restored only while the volume, which it does not contain, stays as it is now.
pub fn snapshot_reads(state: &State, snapshot: &Snapshot, volume: &str) -> bool {
    let is_this = |then: &Volume| {
        then.name == volume && state.volume(volume).is_some_and(|now| is_unchanged(now, then))
    };
    let mut disks = snapshot_spec(snapshot).disks.iter().zip(&snapshot.volumes);
    is_usable(snapshot) && disks.any(|(disk, then)| disk.read_only && is_this(then))
}

/// Refuses to resize a volume that snapshots read. It cannot shrink, so they could never be restored.
pub(crate) fn check_volume_resizable(state: &State, name: &str) -> Result<(), ApiError> {
    let reads =
        |snapshot: &Snapshot| state.feature_level >= TEAM_VOLUMES && snapshot_reads(state, snapshot, name);
    let remedy = "they could not be restored after a resize; delete them first, or create another volume";
    refuse_if_used(
        Code::VolumeInUse,
        &format!("volume {name}"),
        &users(state, std::iter::empty(), reads),
        remedy,
    )
}

/// Refuses a volume that a VM has, or that a snapshot reads and does not contain.
pub(crate) fn check_volume_unused(state: &State, name: &str) -> Result<(), ApiError> {
    let reads = |snapshot: &Snapshot| snapshot_reads(state, snapshot, name);
    let remedy = "delete them first, or detach the volume from the VMs";
    refuse_if_used(
        Code::VolumeInUse,
        &format!("volume {name}"),
        &users(state, state.vms_with_volume(name), reads),
        remedy,
    )
}

/// Refuses a network in which a VM or a snapshot has a NIC.
pub(crate) fn check_network_unused(state: &State, name: &str) -> Result<(), ApiError> {
    let has_nic = |spec: &VmSpec| spec.nics.iter().any(|nic| nic.network == name);
    let found = users(state, state.vms_in_network(name), |snapshot| {
        has_nic(snapshot_spec(snapshot))
    });
    let remedy = "delete them first, or detach the NICs from the VMs";
    refuse_if_used(Code::NetworkInUse, &format!("network {name}"), &found, remedy)
}

/// Refuses an image that a VM boots from or has in its CD-ROM drive, that a snapshot's guest needs in the same way, or that
/// is being imported into a volume.
///
/// # Errors
/// `vm_state`; `volume_not_ready` if only imports need it.
pub fn check_image_unused(state: &State, name: &str) -> Result<(), ApiError> {
    let boots = |spec: &VmSpec| spec.kernel == name || spec.initrd == name || spec.cdrom == name;
    let mut found = users(
        state,
        state.vms().filter(|vm| specs_of(vm).any(boots)),
        |snapshot| boots(snapshot_spec(snapshot)),
    );
    let (code, remedy) = match found.is_empty() {
        true => (Code::VolumeNotReady, "wait until the import is complete"),
        false if state.vms().any(|vm| spec_of(vm).cdrom == name) => (
            Code::VmState,
            "remove the CD with `ctl vm eject VM`, or delete them first",
        ),
        false => (Code::VmState, "delete them first"),
    };
    let imports = state
        .volumes
        .values()
        .filter(|volume| is_importing(volume) && volume.image == name);
    found.extend(imports.map(|volume| text!["the import into volume ", &volume.name]));
    refuse_if_used(code, &format!("image {name}"), &found, remedy)
}

/// Refuses a host that has VMs, pinned VMs, active migrations, or data in pools that only it has.
pub(crate) fn check_host_unused(state: &State, name: &str) -> Result<(), ApiError> {
    let vms = |fits: &dyn Fn(&Vm) -> bool| -> Vec<String> {
        let found = state.vms().filter(|vm| fits(vm));
        found.map(|vm| spec_of(vm).name.clone()).collect()
    };
    let placed = vms(&|vm| occupies(vm) && host_of(vm) == name);
    let pinned = vms(&|vm| spec_of(vm).host == name);
    let migrations = state
        .active_migrations()
        .filter(|migration| migration.to == name || migration.from == name);
    let migrations: Vec<String> = migrations.map(|migration| migration.id.clone()).collect();
    let move_vms = match state.host_is_up(name) {
        true => format!("migrate them with `ctl host drain {name}`"),
        false => format!("after it is off, run `ctl host confirm-off {name}`"),
    };
    let own = pools_lost_with(state, name);
    let is_own = |pool: &str| own.contains(pool);
    let volumes = state.volumes.values().filter(|volume| is_own(&volume.pool));
    let snapshots = state
        .snapshots()
        .filter(|snapshot| is_usable(snapshot) && is_own(&snapshot.pool));
    let data = (volumes.map(|volume| format!("volume {}", volume.name)))
        .chain(snapshots.map(|snapshot| format!("snapshot {} of {}", snapshot.name, snapshot.vm)));
    let obstacles: Vec<String> = [
        ("has data in its local pool", data.collect(), "move or delete it"),
        ("still has VMs", placed, move_vms.as_str()),
        ("is part of migrations", migrations, "wait until they have ended"),
        (
            "has pinned VMs",
            pinned,
            "unpin them with `ctl vm set VM --any-host`",
        ),
    ]
    .into_iter()
    .filter(|(_, found, _)| !found.is_empty())
    .map(|(what, found, remedy)| format!("{name} {what} ({}): {remedy}", listed(&found)))
    .collect();
    if obstacles.is_empty() {
        return Ok(());
    }
    Err(ApiError::new(Code::VmState, obstacles.join("; ")).field("name"))
}

/// Refuses a snapshot from which VMs wait to be restored.
pub(crate) fn check_snapshot_unused(state: &State, snapshot: &Snapshot) -> Result<(), ApiError> {
    let waits = |vm: &&Vm| {
        vm.restore
            .as_ref()
            .is_some_and(|restore| restore.snapshot == snapshot.id)
    };
    let found = state.vms().filter(waits);
    let found: Vec<Text> = found.map(|vm| text!["the restore of ", vm_name(vm)]).collect();
    let remedy = "delete it after these VMs have started or were stopped";
    refuse_if_used(
        Code::SnapshotInUse,
        &format!("snapshot {}", snapshot.name),
        &found,
        remedy,
    )
}

/// The snapshots that become those of a deleted VM; none below [`IDENTITIES`].
pub(crate) fn outliving_snapshots<'a>(state: &'a State, vm: &'a Vm) -> impl Iterator<Item = &'a Snapshot> {
    let snapshots = state.snapshots_of(&spec_of(vm).name);
    snapshots.filter(move |snapshot| {
        state.feature_level >= IDENTITIES && snapshot.phase() != SnapshotPhase::Deleting
    })
}

/// Whether a clone has taken the snapshot, and is going to delete it.
fn is_temporary(state: &State, snapshot: &Snapshot) -> bool {
    let mut operations = state.operations_on(&format!("snapshot/{}", snapshot.id));
    operations.any(|operation| operation.kind == CLONE.name)
}

/// The volumes and snapshots that remain when the VM is deleted; `None` below [`IDENTITIES`].
pub(crate) fn left_behind(state: &State, vm: &Vm) -> Option<LeftBehind> {
    if state.feature_level < IDENTITIES {
        return None;
    }
    // A clone that never ran takes its own volumes along.
    let stays = |volume: &&Volume| {
        vm.restore
            .as_ref()
            .is_none_or(|restore| restore.number != volume.content_id)
    };
    let disks = specs_of(vm).flat_map(VmSpec::guest_disks);
    let volumes = disks.filter_map(|disk| state.volume(&disk.volume)).filter(stays);
    let volumes: BTreeSet<String> = volumes.map(|volume| volume.name.clone()).collect();
    let snapshots = outliving_snapshots(state, vm).filter(|snapshot| !is_temporary(state, snapshot));
    Some(LeftBehind {
        volumes: volumes.into_iter().collect(),
        snapshots: snapshots.map(|snapshot| snapshot.id.clone()).collect(),
    })
}
