//! A snapshot.

use drover_proto::v1;
use serde::Serialize;
use utoipa::ToSchema;

use crate::enums::view_enum;
use crate::reason::ReasonView;
use crate::units;
use crate::wire::some;

/// A snapshot: the memory, devices and disks of a VM at one instant, or only its disks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct SnapshotView {
    /// ID of the snapshot, such as `s1`. IDs are never reused.
    pub id: String,
    /// Name of the snapshot. It equals the ID if no name was given.
    pub name: String,
    /// Name of the VM of which the snapshot was taken.
    pub vm: String,
    /// UUID of that VM; null if the VM had none.
    pub vm_uuid: Option<String>,
    /// Whether that VM was deleted. The snapshot can then be restored only as a new VM.
    pub vm_deleted: bool,
    /// Whether the snapshot contains only disks. A VM that is restored from it stays stopped, and then boots.
    pub disks_only: bool,
    /// State of the file systems in a snapshot of only the disks of a running VM; null for other snapshots, and unless it
    /// is ready.
    pub consistency: Option<Consistency>,
    /// Current phase of the snapshot.
    pub phase: SnapshotPhase,
    /// Reason why the snapshot failed; null if it did not fail.
    pub reason: Option<ReasonView>,
    /// Name of the pool that stores the snapshot.
    pub pool: String,
    /// Size of the memory and the writable disks that the snapshot contains, in bytes.
    pub bytes_total: u64,
    /// Space that the snapshot's files occupy, in bytes; 0 until the snapshot is ready.
    pub bytes_stored: u64,
    /// Time for which the guest was paused, in microseconds; 0 until the snapshot is ready.
    pub paused_us: u64,
    /// Memory size of the VM at the time of the snapshot, in MiB.
    pub memory_mib: u64,
    /// Volumes of the VM at the time of the snapshot.
    pub volumes: Vec<SnapshotVolumeView>,
    /// Name of the host that took the snapshot.
    pub host: String,
    /// Run epoch of the VM at the time of the snapshot; 0 if it was stopped.
    pub epoch: u64,
    /// Identity that requested the snapshot, such as `user/admin`.
    pub requested_by: String,
    /// Time at which the snapshot was requested, in Unix milliseconds.
    pub created_ms: u64,
    /// Time of the last change of phase, in Unix milliseconds.
    pub changed_ms: u64,
    /// Progress while the snapshot is being written; null otherwise, and before the first report.
    pub progress: Option<BytesView>,
    /// ID of the operation that takes or deletes the snapshot; null if there is none.
    pub operation: Option<String>,
}

view_enum! {
    /// Phase of a snapshot.
    SnapshotPhase from SnapshotPhase {
        /// The snapshot is being written.
        Creating = "creating",
        /// The snapshot can be restored.
        Ready = "ready",
        /// The snapshot could not be taken.
        Failed = "failed",
        /// The snapshot is listed until a host has removed its files.
        Deleting = "deleting",
        /// A value that this version does not know.
        Unspecified = "unspecified",
    }
}

view_enum! {
    /// State of the guest's file systems in a snapshot of only disks.
    Consistency {
        /// The guest agent had flushed and frozen them.
        Quiesced = "quiesced",
        /// They are as they would be after a power cut.
        CrashConsistent = "crash-consistent",
    }
}

view_enum! {
    /// Whether the guest agent freezes the guest's file systems for a backup, or for a snapshot of only disks.
    FreezePolicy from FreezePolicy {
        /// Freeze them if possible, and continue in any case.
        Auto = "auto",
        /// Fail unless they are frozen.
        Require = "require",
        /// Do not freeze them.
        Never = "never",
    }
}

impl FreezePolicy {
    /// The value of a request's field; `auto` for `None`.
    pub fn number(policy: Option<Self>) -> i32 {
        policy.map(v1::FreezePolicy::from).unwrap_or_default().into()
    }
}

/// A volume of a VM at the time of a snapshot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct SnapshotVolumeView {
    /// Name of the volume.
    pub volume: String,
    /// Size of the volume, in bytes.
    pub size_bytes: u64,
    /// Whether the snapshot contains the volume's data. Read-only disks are not included.
    pub included: bool,
    /// Old name of `included`, with the same value.
    pub held: bool,
}

/// The progress of copying data.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct BytesView {
    /// Data processed so far, in bytes.
    pub bytes_done: u64,
    /// Data to process in total, in bytes.
    pub bytes_total: u64,
}

impl From<v1::SnapshotProgress> for BytesView {
    fn from(progress: v1::SnapshotProgress) -> Self {
        Self {
            bytes_done: progress.bytes_done,
            bytes_total: progress.bytes_total,
        }
    }
}

impl From<v1::Snapshot> for SnapshotView {
    fn from(snapshot: v1::Snapshot) -> Self {
        let phase = SnapshotPhase::from(snapshot.phase());
        let has_consistency = phase == SnapshotPhase::Ready && snapshot.disks_only && !snapshot.of_stopped_vm;
        let consistency = has_consistency.then_some(match snapshot.quiesced {
            true => Consistency::Quiesced,
            false => Consistency::CrashConsistent,
        });
        let spec = snapshot.spec.unwrap_or_default();
        let volumes = spec.disks.iter().zip(&snapshot.volumes);
        let volumes = volumes.map(|(disk, volume)| SnapshotVolumeView {
            volume: volume.name.clone(),
            size_bytes: volume.size_bytes,
            included: !disk.read_only,
            held: !disk.read_only,
        });
        Self {
            volumes: volumes.collect(),
            id: snapshot.id,
            name: snapshot.name,
            vm: snapshot.vm,
            vm_uuid: some(spec.uuid),
            vm_deleted: snapshot.vm_deleted,
            disks_only: snapshot.disks_only,
            consistency,
            phase,
            reason: ReasonView::from_proto(snapshot.reason),
            pool: snapshot.pool,
            bytes_total: snapshot.bytes_total,
            bytes_stored: snapshot.bytes_stored,
            paused_us: snapshot.paused_us,
            memory_mib: spec.memory_mib,
            host: snapshot.host,
            epoch: snapshot.epoch,
            requested_by: snapshot.requested_by,
            created_ms: snapshot.created_ms,
            changed_ms: snapshot.changed_ms,
            progress: snapshot.progress.map(BytesView::from),
            operation: some(snapshot.operation),
        }
    }
}

impl SnapshotView {
    /// Where it stands, in a sentence.
    pub fn sentence(&self) -> String {
        let Self { name, vm, .. } = self;
        match (self.phase, &self.reason) {
            (SnapshotPhase::Ready, _) if self.disks_only => format!(
                "{name} of {vm} is ready: only its disks{}, {} in pool {}",
                self.consistency
                    .map_or_else(String::new, |word| format!(" ({word})")),
                units::bytes(self.bytes_stored),
                self.pool
            ),
            (SnapshotPhase::Ready, _) => format!(
                "{name} of {vm} is ready: {} in pool {}, the guest was paused for {}",
                units::bytes(self.bytes_stored),
                self.pool,
                units::micros(self.paused_us)
            ),
            (phase, Some(reason)) => format!("{name} of {vm} is {phase}: {}", reason.line()),
            (phase, None) => format!("{name} of {vm} is {phase}"),
        }
    }
}
