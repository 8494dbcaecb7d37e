//! The entries of the trash.

use drover_proto::v1;
use serde::Serialize;
use utoipa::ToSchema;

use crate::enums::view_enum;
use crate::reason::ReasonView;
use crate::wire::some;

view_enum! {
    /// The kind of an entry of the trash.
    TrashKind from TrashKind {
        /// The configuration of a deleted VM.
        Vm = "vm",
        /// A deleted volume.
        Volume | Unspecified = "volume",
        /// The data that a volume had before a restore.
        ReplacedDisk = "replaced-disk",
        /// The volume with the UEFI variables of a deleted or restored VM.
        Variables = "uefi-variables",
    }
}

/// A deleted VM or volume, or the data that a restore has replaced.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct TrashEntryView {
    /// ID of the entry, such as `db@7`. It is never reused.
    pub id: String,
    /// Kind of the entry.
    pub kind: TrashKind,
    /// Name of the VM or volume.
    pub name: String,
    /// Name of the pool that stores the data; null for a VM.
    pub pool: Option<String>,
    /// Size of the disk that a guest sees, in bytes; null for a VM. The data may take less space.
    pub size_bytes: Option<u64>,
    /// Labels whose roles apply to the entry.
    pub labels: Vec<String>,
    /// Caller that has deleted or replaced the object, such as `user/admin`.
    pub deleted_by: String,
    /// Time of the deletion, in Unix milliseconds.
    pub deleted_ms: u64,
    /// Time at which the cluster deletes the entry, in Unix milliseconds. It does so earlier if the pool is short of space.
    pub expires_ms: u64,
}

impl From<v1::TrashEntry> for TrashEntryView {
    fn from(entry: v1::TrashEntry) -> Self {
        Self {
            kind: entry.kind().into(),
            id: entry.id,
            name: entry.name,
            pool: some(entry.pool),
            size_bytes: some(entry.size_bytes),
            labels: entry.labels,
            deleted_by: entry.deleted_by,
            deleted_ms: entry.deleted_ms,
            expires_ms: entry.expires_ms,
        }
    }
}

/// The result of restoring or deleting entries of the trash.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct TrashChangeView {
    /// The first 32 entries that have left the trash. A restored one has the name that its object has now.
    pub entries: Vec<TrashEntryView>,
    /// Number of all entries that have left the trash.
    pub entry_count: u32,
    /// Settings that a restore has changed or left out.
    pub notes: Vec<ReasonView>,
}

impl From<v1::TrashChange> for TrashChangeView {
    fn from(change: v1::TrashChange) -> Self {
        Self {
            entries: change.entries.into_iter().map(TrashEntryView::from).collect(),
            entry_count: change.entry_count,
            notes: ReasonView::list(change.notes),
        }
    }
}
