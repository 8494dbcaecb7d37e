//! Applies the backup commands. `crate::backups` has the backup rules.

mod attempts;
mod health;
mod records;
mod reports;
mod requests;
mod restores;
mod settings;
mod staging;

pub(super) use restores::reassign_addresses;
