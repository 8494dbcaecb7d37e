//! Observes and changes a Ceph for the leader, and keeps the client files of the managed Ceph. The agent decides nothing here.
//! Volumes on Ceph are in `storage::ceph`.
//!
//! | file | what |
//! | --- | --- |
//! | `calls.rs` | connects for each call, on a bounded number of threads |
//! | `commands.rs` | sends one command, and reads its answer |
//! | `formats.rs` | Ceph's JSON |
//! | `observation.rs` | health, daemons, and whether OSDs may stop |
//! | `changes.rs` | flags and removals |
//! | `addresses.rs` | which of the daemons' addresses this host has |
//! | `client_files.rs` | the configuration and the keyring |

mod addresses;
pub(crate) mod calls;
pub(crate) mod changes;
pub(crate) mod client_files;
mod commands;
mod formats;
mod observation;
#[cfg(test)]
mod tests;
