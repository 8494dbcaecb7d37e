//! Handlers for the backups of VMs, and the leader's backups of the cluster's state.
//!
//! The stores are the catalogue of backups, so a handler queries them first and puts the result into its command.

pub(super) mod catalog;
mod cluster_state;
pub(super) mod requests;
pub(super) mod settings;
pub(super) mod stores;
