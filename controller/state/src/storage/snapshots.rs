//! Snapshots: queries, which hosts can restore one, and which host removes data from a pool.
//!
//! ```text
//!   create ──> CREATING ──done──> READY ──delete──> DELETING ──folder removed──> gone
//!                 │                                    ^
//!                 ├──failed, or run ended──> FAILED ───┤ (its folder is removed at once)
//!                 └──delete (cancels it) ──────────────┘
//! ```
//!
//! A restore never overwrites anything. Each restored volume gets a new file, named by the number of the restore, and
//! the volume's record (`content`) selects the current file. The entry that lets the restored VM run also switches the
//! records. Before it, the VM can still start without the restore, with everything as it was; after it, the old files
//! are never used again. So an interrupted restore changes nothing, a late agent finds the file in place, and any host
//! with the pool can remove leftovers.

use drover_proto::v1::{Host, Restore, Snapshot, SnapshotPhase, StepState, Vm, VmSpec, Volume};
use drover_proto::{ApiError, Code};

use crate::fields::{listed, quoted};
use crate::hosts::{has_pool, host_name};
use crate::levels::IDENTITIES;
use crate::state::index::By;
use crate::state::{State, epoch_of, host_of, spec_of};
use crate::vms::cloud;
use crate::vms::purpose::Purpose;

impl State {
    /// Finds a snapshot by VM name and by snapshot name or id. A snapshot name refers to the existing VM of that name,
    /// or to a deleted VM if no such VM exists.
    ///
    /// # Errors
    /// `snapshot_not_found` for `field`; `invalid_argument` if several deleted VMs have a snapshot of this name.
    pub fn snapshot_of(&self, vm: &str, name: &str, field: &str) -> Result<&Snapshot, ApiError> {
        let is_named = |snapshot: &&Snapshot| snapshot.name == name || snapshot.id == name;
        let named = self.snapshots.find(By::Vm, vm).filter(is_named);
        let (certain, orphans): (Vec<&Snapshot>, Vec<&Snapshot>) =
            named.partition(|snapshot| snapshot.id == name || !self.is_orphan(snapshot));
        let is_deleted = self.vm(vm).is_none();
        let only_orphan = orphans.first().filter(|_| is_deleted && orphans.len() == 1);
        if let Some(found) = certain.first().or(only_orphan).copied() {
            return Ok(found);
        }
        let ids: Vec<String> = orphans.iter().map(|snapshot| snapshot.id.clone()).collect();
        let (vm, name, ids) = (quoted(vm), quoted(name), listed(&ids));
        let (code, message) = if orphans.is_empty() {
            (Code::SnapshotNotFound, format!("VM {vm} has no snapshot {name}"))
        } else if is_deleted {
            let message =
                format!("several deleted VMs named {vm} have a snapshot {name}: specify its id ({ids})");
            (Code::InvalidArgument, message)
        } else {
            let message = format!(
                "VM {vm} has no snapshot {name}; for that of a deleted VM of this name, specify its id ({ids})"
            );
            (Code::SnapshotNotFound, message)
        };
        Err(ApiError::new(code, message).field(field))
    }

    /// The snapshots of the VM that has this name now, oldest first.
    pub(crate) fn snapshots_of<'a>(&'a self, vm: &'a str) -> impl Iterator<Item = &'a Snapshot> {
        self.snapshots
            .find(By::Vm, vm)
            .filter(move |snapshot| !self.is_orphan(snapshot))
    }

    /// Whether the snapshot's VM was deleted. Below [`IDENTITIES`] a snapshot belongs to any VM of that name.
    pub(crate) fn is_orphan(&self, snapshot: &Snapshot) -> bool {
        self.feature_level >= IDENTITIES && self.vm_of_snapshot(snapshot).is_none()
    }

    /// The snapshot for responses: without user data, and with `vm_deleted`.
    pub fn snapshot_for_client(&self, snapshot: &Snapshot) -> Snapshot {
        Snapshot {
            vm_deleted: self.is_orphan(snapshot),
            operation: self.operation_with(&format!("snapshot/{}", snapshot.id), |step| {
                step.name == snapshot.id && step.state() == StepState::Running
            }),
            ..cloud::snapshot_without_secrets(snapshot)
        }
    }

    /// The snapshot that is being taken of the VM's current run.
    pub(crate) fn active_snapshot(&self, vm: &Vm) -> Option<&Snapshot> {
        let snapshot = self.snapshot(&vm.snapshot)?;
        let of_run = snapshot.epoch == epoch_of(vm) && snapshot.host == host_of(vm);
        (of_run && snapshot.phase() == SnapshotPhase::Creating).then_some(snapshot)
    }

    pub(crate) fn removal_host(&self, pool: &str, first: &str) -> Option<&str> {
        let mut hosts = self.host(first).into_iter().chain(self.hosts());
        hosts
            .find(|host| host.is_reachable() && has_pool(host, pool))
            .map(host_name)
    }
}

/// The current or last known labels of the snapshot's VM. A clone inherits them.
pub fn labels_of_snapshot<'a>(state: &'a State, snapshot: &'a Snapshot) -> &'a [String] {
    match state.vm_of_snapshot(snapshot) {
        Some(vm) => &spec_of(vm).labels,
        None => snapshot.spec.as_ref().map_or(&[], |spec| &spec.labels),
    }
}

/// Whether the snapshot can be restored, now or when it is complete.
pub(crate) fn is_usable(snapshot: &Snapshot) -> bool {
    matches!(snapshot.phase(), SnapshotPhase::Creating | SnapshotPhase::Ready)
}

/// The ID under which the snapshot's pool stores its files. Agents know a snapshot only by this ID.
pub(crate) fn files_id(snapshot: &Snapshot) -> String {
    match snapshot.copy_number {
        0 => snapshot.id.clone(),
        number => format!("s{number}"),
    }
}

/// The target pool if the snapshot is being moved, else its current pool.
pub(crate) fn final_pool(snapshot: &Snapshot) -> &str {
    match &snapshot.moving {
        Some(moving) => &moving.pool,
        None => &snapshot.pool,
    }
}

/// Whether the volume is unchanged since a snapshot recorded it as `then`, and has had no writer since.
pub(crate) fn is_unchanged(volume: &Volume, then: &Volume) -> bool {
    let marks = |volume: &Volume| {
        (
            volume.created_ms,
            volume.writer_generation,
            volume.content_id,
            volume.size_bytes,
        )
    };
    marks(volume) == marks(then)
}

/// How the VM will start: fresh or from a snapshot.
pub fn start_purpose<'a>(state: &'a State, vm: &Vm) -> Purpose<'a> {
    match state.restore_source(vm) {
        // The empty pool name blocks the start, because the snapshot's old files are removed when its move finishes.
        Some((_, snapshot)) if snapshot.moving.is_some() => restore_from(snapshot, ""),
        // The empty pool name blocks the start until a job has restored the VM's disks.
        Some((restore, snapshot)) if restore.disks_only || snapshot.disks_only => restore_from(snapshot, ""),
        Some((_, snapshot)) => restore_purpose(snapshot),
        None => Purpose::Start,
    }
}

pub(crate) fn restore_purpose(snapshot: &Snapshot) -> Purpose<'_> {
    restore_from(snapshot, final_pool(snapshot))
}

fn restore_from<'a>(snapshot: &'a Snapshot, pool: &'a str) -> Purpose<'a> {
    Purpose::Restore {
        snapshot: &snapshot.id,
        pool,
        cpu_features: &snapshot.cpu_features,
        optional_cpu_features: &snapshot.optional_cpu_features,
        device_model: snapshot.device_model,
    }
}

/// Whether the host can restore the VM. Error messages omit the host's name.
///
/// # Errors
/// `pool_not_found`; `snapshot_in_use` while the snapshot moves, or a job restores it.
pub(crate) fn check_restore(purpose: Purpose<'_>, host: &Host) -> Result<(), ApiError> {
    let Purpose::Restore { snapshot, pool, .. } = purpose else {
        return Ok(());
    };
    if pool.is_empty() {
        let message =
            format!("snapshot {snapshot} is being moved to another pool, or copied to the VM's disks");
        return Err(ApiError::new(Code::SnapshotInUse, message));
    }
    if !has_pool(host, pool) {
        let message = format!(
            "pool {} missing, which contains snapshot {snapshot}",
            quoted(pool)
        );
        return Err(ApiError::new(Code::PoolNotFound, message));
    }
    Ok(())
}

/// A volume as the VM's next run will use it: the restored content, if a restore is pending.
pub(crate) fn volume_for_run(state: &State, vm: &Vm, name: &str) -> Option<Volume> {
    let volume = state.volume(name)?;
    let Some((restore, snapshot)) = state.restore_source(vm) else {
        return Some(volume.clone());
    };
    let writes = |spec: &VmSpec| {
        let mut disks = spec.disks.iter();
        disks.any(|disk| disk.volume == name && !disk.read_only)
    };
    if !writes(spec_of(vm)) {
        return Some(volume.clone());
    }
    let then = volume_in_snapshot(spec_of(vm), snapshot, name).unwrap_or(volume);
    Some(Volume {
        content_id: restore.number,
        size_bytes: then.size_bytes,
        // An RBD image is resized only when its next writer opens it.
        initial_bytes: if snapshot.of_stopped_vm {
            then.initial_bytes
        } else {
            0
        },
        ..volume.clone()
    })
}

/// The volume in the snapshot that corresponds to the volume `name` of `spec`. A clone's volumes have other
/// names, but the same slots.
fn volume_in_snapshot<'a>(spec: &VmSpec, snapshot: &'a Snapshot, name: &str) -> Option<&'a Volume> {
    let slot = spec.disks.iter().find(|disk| disk.volume == name)?.slot;
    let mut then = snapshot_spec(snapshot).disks.iter().zip(&snapshot.volumes);
    then.find(|(disk, _)| disk.slot == slot).map(|(_, volume)| volume)
}

pub(crate) fn snapshot_spec(snapshot: &Snapshot) -> &VmSpec {
    snapshot
        .spec
        .as_ref()
        .expect("every snapshot was taken of a VM with a specification")
}

pub(crate) fn restore_for_agent(state: &State, vm: &Vm) -> Option<Restore> {
    let (restore, snapshot) = state.restore_source(vm)?;
    Some(Restore {
        source: Some(Snapshot {
            id: files_id(snapshot),
            ..cloud::snapshot_for_agent(snapshot)
        }),
        ..restore.clone()
    })
}
