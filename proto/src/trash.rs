//! The retention time of the trash, the space that it leaves free, and the IDs of its entries.

use crate::space::Space;
use crate::v1::{PoolStatus, Settings};

/// The feature level that introduced the trash.
pub const FEATURE_LEVEL: u32 = 5;
/// The retention time of a cluster that has never set one, in ms. `apply` reads it, so a change needs a feature level.
pub const RETENTION_MS_DEFAULT: u64 = 24 * 3_600_000;
/// The longest retention time, in days.
pub const RETENTION_DAYS_MAX: u64 = 365;
/// The margin is a tenth of the pool, where its alert begins, but at most this many bytes: a minute of fast writing.
const MARGIN_BYTES_MAX: u64 = 128 << 30;

/// The bytes that the trash must give up so that the pool keeps its margin after it has lost another `expected_bytes`.
pub fn missing_bytes(pool: &PoolStatus, expected_bytes: u64) -> u64 {
    Space::of_pool(pool).map_or(0, |space| {
        let margin_bytes = (pool.size_bytes / 10).clamp(2 * space.reserve_bytes(), MARGIN_BYTES_MAX);
        (margin_bytes.saturating_add(expected_bytes)).saturating_sub(space.free_bytes())
    })
}

/// The time for which entries stay in the trash, in ms; 0 if the cluster has no trash.
pub fn retention_ms(settings: &Settings, feature_level: u32) -> u64 {
    match feature_level >= FEATURE_LEVEL {
        true => settings.trash_retention_ms.unwrap_or(RETENTION_MS_DEFAULT),
        false => 0,
    }
}

/// The ID of an entry. No name contains "@", so an ID is never mistaken for a name.
pub fn entry_id(name: &str, number: u64) -> String {
    format!("{name}@{number}")
}

/// The number in an entry's ID; `None` for a name.
pub fn entry_number(id: &str) -> Option<u64> {
    id.split_once('@')?.1.parse().ok()
}
