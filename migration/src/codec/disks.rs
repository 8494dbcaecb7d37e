//! The messages of the disk connection ([`crate::disks`]).

/// A message of the disk connection.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct DiskMessage {
    /// Absent if this build does not know it.
    #[prost(oneof = "DiskBody", tags = "1, 2, 3, 4")]
    pub body: Option<DiskBody>,
}

/// What a [`DiskMessage`] says.
#[derive(Clone, PartialEq, Eq, prost::Oneof)]
pub enum DiskBody {
    /// Source: the disks that it will send. Answered.
    #[prost(message, tag = "1")]
    Offer(DiskOffer),
    /// Source: ranges of disks. Their data follows the frame, in this order.
    #[prost(message, tag = "2")]
    Extents(Extents),
    /// Source: the target must flush what it has received. Answered.
    #[prost(message, tag = "3")]
    Flush(DiskFlush),
    /// Target: the answer.
    #[prost(message, tag = "4")]
    Done(()),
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
    /// Its slot.
    #[prost(uint32, tag = "1")]
    pub slot: u32,
    /// Its size.
    #[prost(uint64, tag = "2")]
    pub bytes: u64,
    /// Its size without holes.
    #[prost(uint64, tag = "3")]
    pub data_bytes: u64,
}

/// Ranges of disks.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Extents {
    /// To be written in this order.
    #[prost(message, repeated, tag = "1")]
    pub extents: Vec<Extent>,
}

/// A range of a disk.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Extent {
    /// The disk's slot.
    #[prost(uint32, tag = "1")]
    pub slot: u32,
    /// Its offset, bytes.
    #[prost(uint64, tag = "2")]
    pub at: u64,
    /// Its length, bytes.
    #[prost(uint64, tag = "3")]
    pub len: u64,
    /// It is zero, and no data follows for it.
    #[prost(bool, tag = "4")]
    pub zero: bool,
}

/// A request to flush.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct DiskFlush {
    /// The VM is paused, and nothing follows.
    #[prost(bool, tag = "1")]
    pub last: bool,
}
