//! Numbers of the NBD protocol, as far as supported here, and the format of requests. All numbers are big-endian.
//!
//! Source: the protocol's document, `doc/proto.md` of the NetworkBlockDevice project; names are those of the document
//! without `NBD_`.

use std::sync::Arc;

pub use drover_proto::nbd::handshake::{
    CAN_FLUSH, CAN_MULTI_CONN, CAN_READ_ONLY, CAN_TRIM, CAN_WRITE_ZEROES, take,
};
use drover_vmm_config::served::{
    ACQUIRE, Figure, GROW, HOLDS_WRITES, RELEASE, REPLACES, SNAPSHOT, TELLS_REPLACED, TOKEN_BYTES,
};

const REQUEST: u32 = 0x2560_9513;
/// Begins a simple reply.
pub const REPLY: u32 = 0x6744_6698;
/// Bytes of a request without its data.
pub const REQUEST_BYTES: usize = 28;
/// Bytes of a reply without its data.
pub const REPLY_BYTES: usize = 16;
/// Flag of [`Command::Zero`]: the range must not become a hole.
const NO_HOLE: u16 = 1 << 1;

/// Error of a reply: the server is shutting down, and the request was not executed.
pub const SHUTTING_DOWN: u32 = 108;

/// The data of a request, shared by the connection and the unflushed writes.
pub type Payload = Arc<Vec<u8>>;

/// A request. Offsets and lengths are bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Command {
    /// Reads a range.
    Read { at: u64, len: u32 },
    /// Writes the data that follows.
    Write { at: u64, len: u32 },
    /// Flushes all completed requests to the storage.
    Flush,
    /// Discards a range.
    Trim { at: u64, len: u32 },
    /// Zeroes a range, with a hole if that is allowed.
    Zero { at: u64, len: u32, may_unmap: bool },
    /// Ends the connection. It has no reply.
    Disconnect,
    /// Acquires a served disk with the token that follows.
    Acquire,
    /// Like `Acquire`, and asks for the token that was stored before.
    AcquireAndTell,
    /// Releases a served disk.
    Release,
    /// Grows a served disk.
    Grow { bytes: u64 },
    /// Takes a snapshot of a served disk, possibly in place of an existing one.
    Snapshot { number: u64, replaces: bool },
    /// Measures a served disk.
    Measure { figure: Figure, at: u64 },
}

impl Command {
    /// Length of the data in a successful reply.
    pub fn reads(self) -> u32 {
        match self {
            Self::Read { len, .. } => len,
            Self::Acquire => TOKEN_BYTES,
            Self::AcquireAndTell => 2 * TOKEN_BYTES,
            Self::Measure { .. } => 8,
            _ => 0,
        }
    }

    /// Encodes the request without its data; its reply will contain `cookie`.
    pub fn encode(self, cookie: u64) -> [u8; REQUEST_BYTES] {
        let (kind, flags, at, len): (u16, u16, u64, u32) = match self {
            Self::Read { at, len } => (0, 0, at, len),
            Self::Write { at, len } => (1, 0, at, len),
            Self::Disconnect => (2, 0, 0, 0),
            Self::Acquire => (ACQUIRE, HOLDS_WRITES, 0, TOKEN_BYTES),
            Self::AcquireAndTell => (ACQUIRE, HOLDS_WRITES | TELLS_REPLACED, 0, TOKEN_BYTES),
            Self::Release => (RELEASE, 0, 0, 0),
            Self::Grow { bytes } => (GROW, 0, bytes, 0),
            Self::Snapshot { number, replaces } => (SNAPSHOT, if replaces { REPLACES } else { 0 }, number, 0),
            Self::Measure { figure, at } => (figure as u16, 0, at, 0),
            Self::Flush => (3, 0, 0, 0),
            Self::Trim { at, len } => (4, 0, at, len),
            Self::Zero { at, len, may_unmap } => (6, if may_unmap { 0 } else { NO_HOLE }, at, len),
        };
        let mut request = [0; REQUEST_BYTES];
        request[..4].copy_from_slice(&REQUEST.to_be_bytes());
        request[4..6].copy_from_slice(&flags.to_be_bytes());
        request[6..8].copy_from_slice(&kind.to_be_bytes());
        request[8..16].copy_from_slice(&cookie.to_be_bytes());
        request[16..24].copy_from_slice(&at.to_be_bytes());
        request[24..].copy_from_slice(&len.to_be_bytes());
        request
    }
}
