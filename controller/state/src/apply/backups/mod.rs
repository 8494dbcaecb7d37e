//! The commands of backups. `crate::backups` has their rules.

mod attempts;
mod records;
mod requests;
mod restores;
mod settings;
mod staging;
