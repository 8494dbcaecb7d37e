//! Mirrors a running VM's disks to the target of its migration, over a connection of their own.
//!
//! ```text
//!  source                                             target
//!  Offer ────────────────────────────────────────────▶ checks slots, sizes and free space
//!  Extents*: one pass ───────────────────────────────▶ writes them into empty disks
//!  Extents*: ranges rewritten since they were sent ──▶
//!  Flush ────────────────────────────────────────────▶ the first one ends the copy
//!  (the memory is sent, on other connections)
//!  Extents*, Flush: the guest's writes ──────────────▶
//!  (the VM is paused)
//!  Extents*, Flush{last} ────────────────────────────▶ only now may it become ready
//! ```
//!
//! A write is recorded in the [`Mirror`] *after* it has completed, as a range. The sender reads such ranges from the
//! disk again. A read that overlaps a later write may be torn, but that write is recorded too; so no range is locked,
//! and both sides get the same bytes whatever the guest does with its buffers.
//!
//! Both sides keep many requests in flight. The newest data of a block still wins: reads are sent in the order in which they
//! were started, and the receiver starts no write that overlaps one in flight.
//!
//! While the link is the limit, long extents are compressed like pages (`packing`).
//!
//! The connection is encrypted or stays on the host, so data has no checksum of its own. The hand-over in the
//! replicated log, not this module, decides which copy the VM uses.

mod bitmap;
mod buffer;
mod mirror;
mod packing;
mod piece;
mod receiver;
mod sender;
#[cfg(test)]
mod tests;
mod window;

use std::io;

use drover_proto::space::Space;
use drover_proto::{ApiError, Code};

pub use buffer::AlignedBuffer;
pub use mirror::Mirror;
pub use receiver::DiskReceiver;
pub use sender::{DiskSender, MemorySize};

use crate::codec::{DiskBody, DiskMessage, Frame, Message, bad_frame};
use crate::transport::StreamError;

/// Granularity of zero detection and write tracking, in bytes: the block size of common file systems.
const BLOCK: u64 = 4 << 10;
/// Maximum size of the data that follows one message, in bytes.
const BATCH_BYTES: usize = 1 << 20;
/// Maximum number of extents in one message.
const EXTENTS_MAX: usize = 256;

/// A range of a disk, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Range {
    slot: u32,
    at: u64,
    end: u64,
}

/// A disk at the source. The guest may write to the disk while it is being sent.
pub trait SourceDisk: Sync {
    /// Size of the disk, in bytes.
    fn bytes(&self) -> u64;
    /// Approximate size of the disk without holes, in bytes.
    fn data_bytes(&self) -> u64;
    /// How many bytes from `at` on are known to be zero.
    fn hole_length(&self, at: u64) -> u64;
    /// Reads exactly `out.len()` bytes.
    fn read_at(&self, out: &mut [u8], at: u64) -> io::Result<()>;
}

/// A disk at the target. It must initially be all zeros.
pub trait TargetDisk: Sync {
    /// Size of the disk, in bytes.
    fn bytes(&self) -> u64;
    /// Free space in the disk's storage, in bytes, if known.
    fn free_bytes(&self) -> Option<u64>;
    /// Free space and required reserve of the disk's storage, if known.
    fn space(&self) -> Option<Space> {
        self.free_bytes().map(Space::with_fixed_reserve)
    }
    /// Writes all of `data`.
    fn write_at(&self, data: &[u8], at: u64) -> io::Result<()>;
    /// Zeroes a range, with a hole if possible.
    fn zero(&self, at: u64, len: u64) -> io::Result<()>;
    /// Flushes everything written so far to the storage.
    fn flush(&self) -> io::Result<()>;
}

fn message(body: DiskBody) -> Message {
    Message::Disk(DiskMessage { body: Some(body) })
}

/// Extracts the disk message from `frame`. A refusal, a cancel or any other frame becomes an error.
fn body_of(frame: Frame<'_>) -> Result<DiskBody, ApiError> {
    match frame {
        Frame::Message(Message::Disk(DiskMessage { body: Some(body) })) => Ok(body),
        Frame::Message(Message::Refusal(refusal)) => Err(refusal.fault()),
        Frame::Message(Message::Cancel(cancel)) => Err(cancel.fault()),
        other => Err(bad_frame(format!(
            "a {:?} frame is not expected on the disk connection",
            other.kind()
        ))),
    }
}

fn fault_of(error: StreamError) -> ApiError {
    match error {
        StreamError::Cancelled => ApiError::new(Code::Cancelled, "the migration was aborted"),
        StreamError::Failed(fault) => fault,
    }
}
