//! The retention time of the trash, and the IDs of its entries.

use crate::v1::Settings;

/// The feature level that introduced the trash.
pub const FEATURE_LEVEL: u32 = 5;
/// The retention time of a cluster that has never set one, in ms. `apply` reads it, so a change needs a feature level.
pub const RETENTION_MS_DEFAULT: u64 = 24 * 3_600_000;
/// The longest retention time, in days.
pub const RETENTION_DAYS_MAX: u64 = 365;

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
