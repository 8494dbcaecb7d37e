//! Compares the listing of a pool with the cluster's volumes, and decides which data a volume may adopt.

use std::collections::BTreeSet;

use drover_proto::v1::{
    AdoptVolume, AdoptVolumeRequest, BootMode, DataName, PoolEntry, PoolEntryKind, PoolFile, PoolListing,
    PoolVolume, Vm, VmState, Volume,
};
use drover_proto::{ApiError, Code};

use crate::conflicts::{Intent, check_free};
use crate::fields::{self, invalid, quoted};
use crate::hosts::has_pool;
use crate::levels::VOLUME_IDENTITIES;
use crate::limits::{EPOCH_MAX, UEFI_VARIABLES_BYTES, VOLUMES_MAX};
use crate::requests::labels::check_label;
use crate::state::{State, spec_of};
use crate::storage::volumes::{check_at_rest, has_content};
use crate::vms::checks::wrong_vm_state;
use crate::vms::slots::assign_slots;
use crate::vms::uuid;

/// Name prefix of the RBD images that any Drover cluster creates.
const IMAGE_PREFIX: &str = "drover.";

/// Describes the removal, trash entry, move or restore that uses this non-current content of a volume; `None` if it is unused.
fn activity(state: &State, stored: &str, content_id: u64) -> Option<&'static str> {
    if state.removals.contains_key(&(stored.to_owned(), content_id)) {
        return Some("removed");
    }
    if state.is_in_trash(stored, content_id) {
        return Some("kept in the trash");
    }
    let volume = state.stored_volume(stored)?;
    if volume
        .moving
        .as_ref()
        .is_some_and(|moving| moving.content_id == content_id)
    {
        return Some("written by a move");
    }
    let restores = |vm: &Vm| {
        vm.restore
            .as_ref()
            .is_some_and(|restore| restore.number == content_id)
    };
    state
        .vms_with_volume(&volume.name)
        .any(restores)
        .then_some("written by a restore")
}

fn check_not_of_other_cluster(image: &str) -> Result<(), ApiError> {
    if !image.starts_with(IMAGE_PREFIX) {
        return Ok(());
    }
    let message = format!(
        "the RBD image {} belongs to a Drover cluster; if that cluster no longer exists, give the image another name with `rbd rename`",
        quoted(image)
    );
    Err(ApiError::new(Code::VolumeInUse, message).field("data"))
}

fn check_file(state: &State, file: &PoolFile) -> Result<(), ApiError> {
    if let Some(identity) = file
        .identity
        .as_ref()
        .filter(|identity| identity.cluster_id != state.cluster_id)
    {
        let message = format!(
            "the data belongs to cluster {}; if that cluster no longer uses it, remove the .identity file beside it",
            quoted(&identity.cluster_id)
        );
        return Err(ApiError::new(Code::VolumeInUse, message).field("data"));
    }
    fields::volume_bytes("its size", file.size_bytes).map_err(|fault| {
        invalid(
            "data",
            format!("{}: grow it with `truncate` or `rbd resize`", fault.message),
        )
    })
}

/// The differences between the listing of a pool and the volumes. Data in the trash, or being written or removed, is left out.
pub fn pool_entries(state: &State, pool: &str, listing: &PoolListing) -> Vec<PoolEntry> {
    let problem =
        |checked: Result<(), ApiError>| checked.err().map(|fault| fault.message).unwrap_or_default();
    let (mut entries, mut present) = (Vec::new(), BTreeSet::new());
    for found in &listing.volumes {
        let owner = state
            .stored_volume(&found.name)
            .filter(|volume| volume.pool == pool);
        for file in &found.files {
            present.insert((found.name.as_str(), file.content_id));
            let is_current = owner.is_some_and(|volume| volume.content_id == file.content_id);
            if is_current || activity(state, &found.name, file.content_id).is_some() {
                continue;
            }
            let identity = file.identity.clone().unwrap_or_default();
            entries.push(PoolEntry {
                kind: PoolEntryKind::Unused.into(),
                data: DataName::of_content(&found.name, file.content_id).to_string(),
                volume: last_name(found, Some(file)).to_owned(),
                uuid: identity.uuid,
                size_bytes: file.size_bytes,
                variables_of: identity.variables_of,
                problem: problem(check_file(state, file)),
            });
        }
    }
    let is_missing = |volume: &&Volume| {
        volume.pool == pool
            && has_content(volume)
            && !present.contains(&(volume.stored_as(), volume.content_id))
    };
    entries.extend(state.volumes.values().filter(is_missing).map(|volume| PoolEntry {
        kind: PoolEntryKind::Missing.into(),
        data: DataName::of_content(volume.stored_as(), volume.content_id).to_string(),
        volume: volume.name.clone(),
        uuid: volume.uuid.clone(),
        size_bytes: volume.size_bytes,
        variables_of: volume.variables_of.clone(),
        problem: String::new(),
    }));
    entries.extend(listing.foreign_images.iter().map(|image| PoolEntry {
        kind: PoolEntryKind::Foreign.into(),
        data: DataName::of_image(&image.name).to_string(),
        size_bytes: image.size_bytes,
        problem: problem(check_not_of_other_cluster(&image.name)),
        ..PoolEntry::default()
    }));
    entries
}

fn last_name<'a>(found: &'a PoolVolume, file: Option<&'a PoolFile>) -> &'a str {
    let identity = file.and_then(|file| file.identity.as_ref());
    identity.map_or(found.name.as_str(), |identity| identity.name.as_str())
}

/// Returns the requested data's name, unless the cluster uses the data or is about to remove it. Call this before a
/// host looks for the data, because a removal could otherwise finish unnoticed in between.
///
/// # Errors
/// `volume_in_use`, `invalid_argument`, `protocol_version`, `recovering`.
pub fn check_data_free(state: &State, asked: &AdoptVolumeRequest) -> Result<DataName, ApiError> {
    if state.feature_level < VOLUME_IDENTITIES {
        let message =
            format!("adopting volumes needs feature level {VOLUME_IDENTITIES}; upgrade all controllers");
        return Err(ApiError::new(Code::ProtocolVersion, message));
    }
    if state.recovery().is_some() {
        let message = "the cluster is being restored; adopt volumes after its hosts have reported";
        return Err(ApiError::new(Code::Recovering, message));
    }
    let Some(data) = DataName::parse(&asked.data) else {
        let message = format!(
            "data is {}, expected NAME.NUMBER or rbd:IMAGE from `ctl pool scan`",
            quoted(&asked.data)
        );
        return Err(invalid("data", message));
    };
    match data.rbd_image.as_str() {
        "" => check_content_free(state, asked, &data.stored_name, data.content_id)?,
        image => check_not_of_other_cluster(image)?,
    }
    Ok(data)
}

fn check_content_free(
    state: &State,
    asked: &AdoptVolumeRequest,
    stored: &str,
    content_id: u64,
) -> Result<(), ApiError> {
    fields::name("data", stored)?;
    let data = DataName::of_content(stored, content_id);
    // Compare pools only for content id 0, because all other content ids are unique across pools.
    let has_it =
        |volume: &&Volume| volume.content_id == content_id && (content_id != 0 || volume.pool == asked.pool);
    let is_replaced = |volume: &Volume| asked.replace && (asked.name.is_empty() || asked.name == volume.name);
    let message = match (
        activity(state, stored, content_id),
        state.stored_volume(stored).filter(has_it),
    ) {
        (Some(activity), _) => format!("{data} is being {activity}, and cannot be adopted"),
        (None, Some(owner)) if !is_replaced(owner) => format!(
            "{data} is the content of volume {}; if that is recorded in the wrong pool, use --replace (REST: `replace`)",
            owner.name
        ),
        _ => return Ok(()),
    };
    Err(ApiError::new(Code::VolumeInUse, message).field("data"))
}

/// The name of the volume that adopts the data, and a new stored name if the data must be renamed first.
pub fn adoption_target(
    state: &State,
    asked: &AdoptVolumeRequest,
    data: &DataName,
    found: &PoolVolume,
) -> (String, Option<String>) {
    let is_foreign = !data.rbd_image.is_empty();
    let owner = state.stored_volume(&data.stored_name);
    let name = match (asked.name.as_str(), owner) {
        ("", _) if is_foreign => data.rbd_image.as_str(),
        ("", Some(owner)) if asked.replace => owner.name.as_str(),
        ("", _) => last_name(found, found.files.first()),
        (name, _) => name,
    };
    let must_move = is_foreign || owner.is_some_and(|owner| owner.name != name);
    (name.to_owned(), must_move.then(|| state.free_stored_name(name)))
}

/// Whether the volume may adopt the data; returns its file.
///
/// # Errors
/// The reason why the adoption is not allowed.
pub fn check_adoption<'a>(state: &State, adopt: &'a AdoptVolume) -> Result<&'a PoolFile, ApiError> {
    let not_found = || invalid("data", "no host has found the data".to_owned());
    let (asked, found) = adopt
        .asked
        .as_ref()
        .zip(adopt.found.as_ref())
        .ok_or_else(not_found)?;
    let (file, name) = (found.files.first().ok_or_else(not_found)?, adopt.name.as_str());
    fields::name("name", name)?;
    if !asked.team.is_empty() {
        check_label("team", &asked.team)?;
    }
    if !state.hosts().any(|host| has_pool(host, &asked.pool)) {
        let message = format!("no host has a pool {}", quoted(&asked.pool));
        return Err(ApiError::new(Code::PoolNotFound, message).field("pool"));
    }
    check_content_free(state, asked, &found.name, file.content_id)?;
    check_file(state, file)?;
    if found.writer_generation >= EPOCH_MAX {
        let message = format!(
            "the data's fencing token has the impossible generation {}: remove the token",
            found.writer_generation
        );
        return Err(invalid("data", message));
    }
    match (state.volume(name), asked.replace) {
        (Some(volume), true) => check_replaceable(state, volume, file)?,
        (Some(_), false) => {
            let message = format!(
                "volume {name} already exists: choose another name with --name, or give it this data with --replace (REST: `name`, `replace`)"
            );
            return Err(ApiError::new(Code::VolumeExists, message).field("name"));
        }
        (None, true) => {
            return Err(
                ApiError::new(Code::VolumeNotFound, format!("volume {} not found", quoted(name)))
                    .field("name"),
            );
        }
        (None, false) if state.volumes.len() >= VOLUMES_MAX => {
            let message =
                format!("the cluster has {VOLUMES_MAX} volumes, the maximum: {name} cannot be added");
            return Err(invalid("name", message));
        }
        (None, false) => {}
    }
    if let Some(other) = state
        .stored_volume(&found.name)
        .filter(|other| other.name != name)
    {
        let message = format!(
            "volume {} was stored as {} meanwhile: try again",
            other.name, found.name
        );
        return Err(ApiError::new(Code::VolumeInUse, message).field("data"));
    }
    let stores_variables = |vm: &Vm| spec_of(vm).variables_volume() == Some(name);
    let is_for_variables =
        !asked.variables_of.is_empty() || state.vms_with_volume(name).any(stores_variables);
    if is_for_variables && file.size_bytes != UEFI_VARIABLES_BYTES {
        let message = format!(
            "the data has {} bytes, but UEFI variables have {UEFI_VARIABLES_BYTES}",
            file.size_bytes
        );
        return Err(invalid("data", message));
    }
    if !asked.variables_of.is_empty() {
        check_takes_variables(state, &asked.variables_of, name)?;
    }
    Ok(file)
}

fn check_replaceable(state: &State, volume: &Volume, file: &PoolFile) -> Result<(), ApiError> {
    let name = &volume.name;
    if volume.is_on_export() {
        return Err(invalid(
            "name",
            format!("volume {name} is on an NBD export: adopt the data under another name"),
        ));
    }
    if file
        .identity
        .as_ref()
        .is_some_and(|identity| identity.uuid != uuid::of_volume(state, volume))
    {
        let message = format!("the data is of another volume than {name}: adopt it under another name");
        return Err(ApiError::new(Code::VolumeChanged, message).field("data"));
    }
    check_at_rest(state, volume)
}

fn check_takes_variables(state: &State, name: &str, volume: &str) -> Result<(), ApiError> {
    const FIELD: &str = "variables_of";
    let Some(vm) = state.vm(name) else {
        return Err(ApiError::new(Code::VmNotFound, format!("VM {} not found", quoted(name))).field(FIELD));
    };
    check_free(Intent::Rename, FIELD, vm)?;
    if !matches!(vm.state(), VmState::Stopped | VmState::Failed) {
        return Err(wrong_vm_state(name, vm, "only a stopped VM can get other UEFI variables").field(FIELD));
    }
    let spec = spec_of(vm);
    if spec.boot() != BootMode::Uefi {
        return Err(invalid(
            FIELD,
            format!("{name} does not boot with UEFI: run `ctl vm set {name} --boot uefi` first"),
        ));
    }
    if spec.variables_volume() != Some(volume) && state.vms_with_volume(volume).next().is_some() {
        let message = format!("a VM has volume {volume}: detach it first");
        return Err(ApiError::new(Code::VolumeInUse, message).field(FIELD));
    }
    if spec.variables_volume().is_none() && assign_slots(&mut spec.clone()).is_none() {
        return Err(invalid(
            FIELD,
            format!("{name} has no free slot for UEFI variables: remove a disk or a NIC"),
        ));
    }
    Ok(())
}
