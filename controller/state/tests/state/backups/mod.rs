//! Tests backups of VMs.

mod firewalls;
mod health;
mod pending_detaches;
pub mod restore_options;
pub mod restores;
pub mod support;
pub mod tasks;
mod titles;
