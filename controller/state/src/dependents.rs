//! Finds the dependents that block the deletion of an object. `references` documents the rules.

use drover_proto::text::Text;
use drover_proto::v1::{Snapshot, Vm, VmSpec, Volume};
use drover_proto::{ApiError, Code, text};

use crate::fields::{listed, listed_texts};
use crate::levels::{HOST_DATA, IDENTITIES, TEAM_VOLUMES};
use crate::reasons::{snapshot_name, vm_name};
use crate::state::index::VmBy;
use crate::state::{State, host_of, is_importing, occupies, spec_of, specs_of};
use crate::storage::host_data::{Item, belongs_to, data_on, items_on};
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

/// Whether the snapshot depends on this read-only volume, which must stay unchanged for a restore.
pub fn snapshot_reads(state: &State, snapshot: &Snapshot, volume: &str) -> bool {
    let is_this = |then: &Volume| {
        then.name == volume && state.volume(volume).is_some_and(|now| is_unchanged(now, then))
    };
    let mut disks = snapshot_spec(snapshot).disks.iter().zip(&snapshot.volumes);
    is_usable(snapshot) && disks.any(|(disk, then)| disk.read_only && is_this(then))
}

/// Refuses to resize a volume that snapshots read. Volumes cannot shrink, so the snapshots could never be restored.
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

/// Fails if the volume is attached to a VM, or if a snapshot depends on the volume without holding a copy.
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

/// Fails if the image is a boot image or CD of a VM or snapshot, or is being imported into a volume.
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

/// Formats "HOST `what` (`found`): `remedy`". `None` if `found` is empty.
fn obstacle(host: &str, what: &str, found: &[String], remedy: &str) -> Option<String> {
    (!found.is_empty()).then(|| format!("{host} {what} ({}): {remedy}", listed(found)))
}

fn refuse_host(obstacles: impl IntoIterator<Item = Option<String>>) -> Result<(), ApiError> {
    let obstacles: Vec<String> = obstacles.into_iter().flatten().collect();
    if obstacles.is_empty() {
        return Ok(());
    }
    Err(ApiError::new(Code::VmState, obstacles.join("; ")).field("name"))
}

fn names_of<'a>(vms: impl Iterator<Item = &'a Vm>) -> Vec<String> {
    vms.map(|vm| spec_of(vm).name.clone()).collect()
}

/// Describes the VMs and active migrations that block the removal of a host.
fn run_obstacles(state: &State, name: &str) -> [Option<String>; 2] {
    let placed = || state.vms_on(name).filter(|vm| occupies(vm));
    let migrations = state
        .active_migrations()
        .filter(|migration| migration.to == name || migration.from == name);
    let migrations: Vec<String> = migrations.map(|migration| migration.id.clone()).collect();
    // A reinstalled agent does not know the runs of its predecessor, so no drain can migrate them.
    let move_vms = match placed().any(|vm| state.agent_is_reachable(vm)) {
        true => match state.check_not_unreachable(name) {
            Ok(()) => format!("migrate them with `ctl host drain {name}`"),
            Err(fault) => fault.message,
        },
        false if state.host_is_up(name) => {
            format!("after their VMMs have ended, run `ctl host confirm-off {name}`")
        }
        false => format!("after it is off, run `ctl host confirm-off {name}`"),
    };
    [
        obstacle(name, "still has VMs", &names_of(placed()), &move_vms),
        obstacle(
            name,
            "is part of migrations",
            &migrations,
            "wait until they have ended",
        ),
    ]
}

/// Refuses a host that has VMs or active migrations.
pub(crate) fn check_host_without_runs(state: &State, name: &str) -> Result<(), ApiError> {
    refuse_host(run_obstacles(state, name))
}

/// Rejects a host with VMs, pinned VMs or active migrations, or with data in local pools unless `abandons_data`.
pub(crate) fn check_host_unused(state: &State, name: &str, abandons_data: bool) -> Result<(), ApiError> {
    let data = match abandons_data {
        true => users_of_data(state, name),
        false => data_obstacle(state, name),
    };
    let pinned = names_of(state.vms().filter(|vm| spec_of(vm).host == name));
    let pinned = obstacle(
        name,
        "has pinned VMs",
        &pinned,
        "unpin them with `ctl vm set VM --any-host`",
    );
    let [vms, migrations] = run_obstacles(state, name);
    refuse_host([data, vms, migrations, pinned])
}

fn data_obstacle(state: &State, name: &str) -> Option<String> {
    let (mut items, is_old) = (items_on(state, name), state.feature_level < HOST_DATA);
    // Below feature level `HOST_DATA`, unplaced volumes also block the removal.
    items.retain(|item| {
        belongs_to(state, item.pool(), name) && (item.has_data() || is_old && matches!(item, Item::Volume(_)))
    });
    let data: Vec<String> = items.into_iter().map(Item::description).collect();
    let abandon = format!("or give it up with `ctl host remove {name} --abandon-data`");
    let remedy = match state.host_is_reachable(name) {
        _ if is_old => "move or delete it".to_owned(),
        true => format!("move it with `ctl host drain {name} --with-data`, {abandon}"),
        false => format!(
            "bring the host back (after a reinstallation, with `ctl host remove {name} --keep-record` and a new join), {abandon}"
        ),
    };
    obstacle(name, "has data in its local pool", &data, &remedy)
}

/// Lists VMs on other hosts that use data of host `name`. This happens if their agents just dropped a shared pool.
fn users_of_data(state: &State, name: &str) -> Option<String> {
    let users = data_on(state, name).into_iter().flat_map(|item| match item {
        Item::Volume(volume) => state.vms.find(VmBy::Volume, &volume.name),
        Item::Snapshot(snapshot) => state.vms.find(VmBy::Restore, &snapshot.id),
    });
    let users = names_of(users.filter(|vm| occupies(vm) && host_of(vm) != name));
    obstacle(name, "has data that VMs on other hosts use", &users, "stop them")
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
    let remedy = "delete it after these VMs have started or were stopped; a new VM needs it until it has started or is deleted";
    refuse_if_used(
        Code::SnapshotInUse,
        &format!("snapshot {}", snapshot.name),
        &found,
        remedy,
    )
}
