//! Backups of a running VM: its disks at one instant, sent as a [disk stream](drover_backup_protocol::stream) while the guest
//! keeps writing.
//!
//! ```text
//!   guest's write ──► old content of blocks that are not sent yet ──► queue ──► scratch file
//!        │                                                              └────────────┤
//!        └──────────► disk ─────────────────────────────────────────────────────► sender ──► socket
//! ```
//!
//! | file | what |
//! | --- | --- |
//! | `task.rs` | a requested backup, checked |
//! | `stop.rs` | the signal that ends its threads |
//! | `disk_instant.rs` | one disk as it was at the instant |
//! | `scratch.rs` | the file that holds old content |
//! | `sender.rs` | the stream |
//!
//! The engine that captures the instant belongs to the [machine](crate::machine). A backup is the least important work of a
//! VMM: whenever it would fail a request of the guest or delay other work, it fails itself.

mod disk_instant;
mod scratch;
mod sender;
mod stop;
mod task;
#[cfg(test)]
mod tests;

pub(crate) use self::stop::{Stop, interrupted};
pub(crate) use self::task::Task;
