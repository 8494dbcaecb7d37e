//! The differences between a pool and the cluster's volumes.

use drover_proto::v1;
use serde::Serialize;
use utoipa::ToSchema;

use crate::enums::view_enum;
use crate::wire::some;

/// The differences between a pool and the cluster's volumes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct PoolScanView {
    /// Name of the host that has listed the pool.
    pub host: String,
    /// The differences.
    pub entries: Vec<PoolEntryView>,
    /// Names of up to 100 entries of the pool's folder that Drover has not created.
    pub loose_files: Vec<String>,
}

/// A difference between a pool and the cluster's volumes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct PoolEntryView {
    /// Kind of the difference.
    pub kind: PoolEntryKind,
    /// Name by which the data is adopted: `NAME.NUMBER`, or `rbd:IMAGE`.
    pub data: String,
    /// Last known name of the volume; null for a foreign image.
    pub volume: Option<String>,
    /// UUID of the volume; null if it is unknown.
    pub uuid: Option<String>,
    /// Size of the data, in bytes.
    pub size_bytes: u64,
    /// Name of the VM whose UEFI variables the data is; null for a disk, and if it is unknown.
    pub variables_of: Option<String>,
    /// Reason why the data cannot be adopted; null if none is known.
    pub problem: Option<String>,
}

view_enum! {
    /// Kind of a difference between a pool and the cluster's volumes.
    PoolEntryKind {
        /// The pool has a volume's data that belongs to no volume of the cluster.
        Unused = "unused",
        /// The pool lacks the data of a volume.
        Missing = "missing",
        /// The pool has an RBD image that this cluster has not created.
        Foreign = "foreign",
    }
}

impl From<v1::PoolScan> for PoolScanView {
    fn from(scan: v1::PoolScan) -> Self {
        Self {
            host: scan.host,
            entries: scan.entries.into_iter().map(PoolEntryView::from).collect(),
            loose_files: scan.loose_files,
        }
    }
}

impl From<v1::PoolEntry> for PoolEntryView {
    fn from(entry: v1::PoolEntry) -> Self {
        Self {
            kind: match entry.kind() {
                v1::PoolEntryKind::Unused | v1::PoolEntryKind::Unspecified => PoolEntryKind::Unused,
                v1::PoolEntryKind::Missing => PoolEntryKind::Missing,
                v1::PoolEntryKind::Foreign => PoolEntryKind::Foreign,
            },
            data: entry.data,
            volume: some(entry.volume),
            uuid: some(entry.uuid),
            size_bytes: entry.size_bytes,
            variables_of: some(entry.variables_of),
            problem: some(entry.problem),
        }
    }
}
