//! Writes and reads the backups of VMs, in restic's repository format.

pub mod catalog;
mod format;
mod lock;
mod repository;
pub mod store;
mod tasks;
