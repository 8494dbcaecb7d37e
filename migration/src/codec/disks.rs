//! The messages of the disk connection ([`crate::disks`]).

use drover_proto::ApiError;

use super::bad_frame;
use crate::encode::compress::Method;

/// A message of the disk connection.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct DiskMessage {
    /// The message body; `None` if this build does not know the variant.
    #[prost(oneof = "DiskBody", tags = "1, 2, 3, 4")]
    pub body: Option<DiskBody>,
}

/// The body of a [`DiskMessage`].
#[derive(Clone, PartialEq, Eq, prost::Oneof)]
pub enum DiskBody {
    /// Source: lists the disks to be sent. The target replies with `Done`.
    #[prost(message, tag = "1")]
    Offer(DiskOffer),
    /// Source: ranges of disks. Their data follows the frame, in this order.
    #[prost(message, tag = "2")]
    Extents(Extents),
    /// Source: asks the target to flush the received data. The target replies with `Done`.
    #[prost(message, tag = "3")]
    Flush(DiskFlush),
    /// Target: acknowledges an `Offer` or a `Flush`.
    #[prost(message, tag = "4")]
    Done(DiskDone),
}

/// The target's reply.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct DiskDone {
    /// Whether the target accepts compressed extents. VMMs of 0.3.0 do not.
    #[prost(bool, tag = "1")]
    pub decompresses: bool,
}

/// The first message of the source.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct DiskOffer {
    /// The migration's id.
    #[prost(string, tag = "1")]
    pub migration: String,
    /// The disks.
    #[prost(message, repeated, tag = "2")]
    pub disks: Vec<OfferedDisk>,
}

/// A disk of the source.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct OfferedDisk {
    /// The disk's slot.
    #[prost(uint32, tag = "1")]
    pub slot: u32,
    /// Size of the disk, in bytes.
    #[prost(uint64, tag = "2")]
    pub bytes: u64,
    /// Size of the disk without holes, in bytes.
    #[prost(uint64, tag = "3")]
    pub data_bytes: u64,
}

/// Ranges of disks.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Extents {
    /// The extents, in the order in which they must be written.
    #[prost(message, repeated, tag = "1")]
    pub extents: Vec<Extent>,
}

/// A range of a disk.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Extent {
    /// The disk's slot.
    #[prost(uint32, tag = "1")]
    pub slot: u32,
    /// Offset on the disk, in bytes.
    #[prost(uint64, tag = "2")]
    pub at: u64,
    /// Length in bytes.
    #[prost(uint64, tag = "3")]
    pub len: u64,
    /// Whether the range is all zeros. If so, no data follows for it.
    #[prost(bool, tag = "4")]
    pub zero: bool,
    /// The wire number of the method by which its data is compressed; 0: it is not compressed.
    #[prost(uint32, tag = "5")]
    pub method: u32,
    /// With `method`: the length of the data that follows, in bytes.
    #[prost(uint64, tag = "6")]
    pub packed_len: u64,
}

impl Extent {
    /// The method and the length of its compressed data, which is below `len`; `None` if it is not compressed.
    pub fn packing(&self) -> Result<Option<(Method, usize)>, ApiError> {
        let length = usize::try_from(self.packed_len).unwrap_or(usize::MAX);
        match Method::from_wire(self.method) {
            None if (self.method, length) == (0, 0) => Ok(None),
            Some(method) if !self.zero && (1..self.len).contains(&self.packed_len) => {
                Ok(Some((method, length)))
            }
            _ => Err(bad_frame(format!(
                "a disk extent of {} bytes is compressed to {length} bytes by method {}, expected fewer bytes and a known method",
                self.len, self.method
            ))),
        }
    }
}

/// A request to flush.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct DiskFlush {
    /// Whether this is the final flush, sent after the VM was paused.
    #[prost(bool, tag = "1")]
    pub last: bool,
}
