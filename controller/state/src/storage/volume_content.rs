//! Resolves the data that a volume export reads, and detects changes to that data during the export.
//!
//! An export takes no lock and writes nothing to the log. Every change of a volume's data is preceded by an entry that changes
//! its record, so an export is consistent if it began without a writer and the record is the same after its last read.

use drover_proto::v1::{ExportVolumeRequest, Host, Snapshot, SnapshotPhase, Vm, Volume, VolumeContent};
use drover_proto::{ApiError, Code, text};

use crate::conflicts::{Intent, check_free, is_free};
use crate::fields::{invalid, listed, quoted};
use crate::hosts::has_pool;
use crate::reasons::vm_name;
use crate::requests::validate;
use crate::state::{State, occupies};
use crate::storage::snapshots::{files_id, is_unchanged, snapshot_spec};

/// The content that the request asks for, if it can be exported now.
///
/// # Errors
/// `volume_not_found`, `volume_not_ready`, `volume_in_use`, `snapshot_not_found`, `snapshot_not_ready`; `invalid_argument` for
/// a volume on an NBD export.
pub fn volume_content(state: &State, request: &ExportVolumeRequest) -> Result<VolumeContent, ApiError> {
    let name = request.volume.as_str();
    if !request.snapshot.is_empty() {
        return content_in_snapshot(exported_snapshot(state, &request.snapshot)?, name);
    }
    let Some(volume) = state.volume(name) else {
        let message = format!("volume {} not found", quoted(name));
        return Err(ApiError::new(Code::VolumeNotFound, message).field("volume"));
    };
    check_free(Intent::UseVolume, "volume", volume)?;
    if volume.is_on_export() {
        let message = format!(
            "volume {name} is on an NBD server; stop its VM and copy it from there: qemu-img convert -O qcow2 --image-opts '{}' {name}.qcow2",
            qemu_options(volume)?
        );
        return Err(invalid("volume", message));
    }
    let may_write = |vm: &&Vm| occupies(vm) || !is_free(Intent::ExportDisk, *vm);
    if let Some(vm) = state.find_user(name, "", |writes| writes).filter(may_write) {
        let vm = vm_name(vm);
        let message = text![
            "VM ",
            &vm,
            format!(" may write to volume {name}: stop it with `ctl vm shutdown "),
            &vm,
            "`, or take a snapshot with `ctl vm snapshot create ",
            &vm,
            "` and export that with --snapshot"
        ];
        return Err(ApiError::typed(Code::VolumeInUse, message).field("volume"));
    }
    Ok(VolumeContent {
        volume: Some(volume.clone()),
        ..VolumeContent::default()
    })
}

/// `qemu-img` options that open an NBD volume without its trailing fencing token, escaped for shell single quotes.
fn qemu_options(volume: &Volume) -> Result<String, ApiError> {
    let export = validate::export("volume", &volume.export)?;
    let name = export.name.replace(',', ",,").replace('\'', r"'\''");
    Ok(format!(
        "driver=raw,size={},file.driver=nbd,file.host={},file.port={},file.export={name}",
        volume.size_bytes, export.host, export.port
    ))
}

/// The snapshot that `ExportVolumeRequest.snapshot` names.
///
/// # Errors
/// `snapshot_not_found`, and those of [`State::snapshot_of`].
pub fn exported_snapshot<'a>(state: &'a State, text: &str) -> Result<&'a Snapshot, ApiError> {
    if let Some((vm, name)) = text.split_once('/') {
        return state.snapshot_of(vm, name, "snapshot");
    }
    state.snapshot(text).ok_or_else(|| {
        let message = format!(
            "snapshot {} not found, expected VM/NAME or an id from `ctl vm snapshot list`",
            quoted(text)
        );
        ApiError::new(Code::SnapshotNotFound, message).field("snapshot")
    })
}

fn content_in_snapshot(snapshot: &Snapshot, name: &str) -> Result<VolumeContent, ApiError> {
    let id = &snapshot.id;
    if snapshot.phase() != SnapshotPhase::Ready {
        let message = format!("snapshot {id} is not ready; see `ctl vm snapshot list`");
        return Err(ApiError::new(Code::SnapshotNotReady, message).field("snapshot"));
    }
    let mut disks = snapshot_spec(snapshot).disks.iter().zip(&snapshot.volumes);
    let message = match disks.find(|(_, volume)| volume.name == name) {
        Some((disk, volume)) if !disk.read_only => {
            return Ok(VolumeContent {
                volume: Some(Volume {
                    pool: snapshot.pool.clone(),
                    ..volume.clone()
                }),
                snapshot: files_id(snapshot),
                slot: disk.slot,
            });
        }
        Some(_) => {
            format!("snapshot {id} has no copy of the read-only volume {name}; export the volume itself")
        }
        None => {
            let names: Vec<String> = snapshot.volumes.iter().map(|then| then.name.clone()).collect();
            let names = listed(&names);
            format!("snapshot {id} has no volume {}, only: {names}", quoted(name))
        }
    };
    Err(ApiError::new(Code::VolumeNotFound, message).field("volume"))
}

/// The hosts that can read the content now.
pub fn content_hosts<'a>(state: &'a State, content: &'a VolumeContent) -> impl Iterator<Item = &'a Host> {
    let pool = content.volume.as_ref().map_or("", |volume| &volume.pool);
    state
        .hosts()
        .filter(move |host| host.is_reachable() && has_pool(host, pool))
}

/// Fails if the content may have changed since [`volume_content`] returned it.
///
/// # Errors
/// `volume_changed`.
pub fn check_content_unchanged(state: &State, content: &VolumeContent) -> Result<(), ApiError> {
    let Some(then) = &content.volume else {
        return Ok(());
    };
    let (name, id) = (&then.name, &content.snapshot);
    let what = if id.is_empty() {
        match state.volume(name).filter(|now| now.created_ms == then.created_ms) {
            Some(now) if is_unchanged(now, then) => return Ok(()),
            Some(now) if now.content_id != then.content_id => format!("volume {name} was restored"),
            Some(now) if now.size_bytes != then.size_bytes => format!("volume {name} was resized"),
            Some(_) => format!("a VM was started or given write access to volume {name}"),
            None => format!("volume {name} was deleted"),
        }
    } else {
        match state.snapshots().find(|snapshot| files_id(snapshot) == *id) {
            Some(snapshot) if snapshot.phase() == SnapshotPhase::Ready => return Ok(()),
            Some(snapshot) => format!("snapshot {} was deleted", snapshot.id),
            None => "the snapshot was deleted or moved".to_owned(),
        }
    };
    let message = format!("{what} during the export, so the copy would be inconsistent");
    Err(ApiError::new(Code::VolumeChanged, message).field("volume"))
}
