//! Applies the backup commands. `crate::backups` has the backup rules.

mod attempts;
mod records;
mod requests;
mod restores;
mod settings;
mod staging;
