//! Writes and reads the backups of VMs, in restic's repository format; see `docs/internals/backup-format.md`.
//!
//! ```text
//!   work ──> backup, restore, listing, maintain, check
//!              ├── layout: disks as trees
//!              ├── writer, reader, index: blobs in packs
//!              └── hints, catalog, lock ──> repository ──> store
//! ```
//!
//! All of them use `format`, which encodes and decodes the files and does no IO.

mod backup;
pub mod catalog;
mod check;
mod format;
mod hints;
mod index;
mod job;
mod layout;
mod listing;
mod lock;
mod maintain;
mod reader;
mod repository;
mod restore;
pub mod store;
mod tasks;
pub mod testing;
mod work;
mod writer;

pub use job::Timing;
pub use lock::LockTiming;
pub use tasks::Progress;
pub use work::serve;
