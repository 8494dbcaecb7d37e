//! A disk that a migration, or its dry run, moves to another pool.

use drover_proto::v1;
use serde::Serialize;
use utoipa::ToSchema;

/// A volume that changes its pool in a migration.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct MovedDiskView {
    /// Name of the volume.
    pub volume: String,
    /// Name of its pool before the migration.
    pub from_pool: String,
    /// Name of its pool after the migration.
    pub to_pool: String,
    /// Size of the volume, in bytes. Its holes are not copied.
    pub size_bytes: u64,
    /// Name of the new volume that the VM gets instead, because other VMs need this one in its pool; null if it moves.
    pub copy: Option<String>,
}

impl From<v1::MovedDisk> for MovedDiskView {
    fn from(disk: v1::MovedDisk) -> Self {
        Self {
            volume: disk.volume,
            from_pool: disk.from_pool,
            to_pool: disk.to_pool,
            size_bytes: disk.size_bytes,
            copy: Some(disk.copy).filter(|copy| !copy.is_empty()),
        }
    }
}
