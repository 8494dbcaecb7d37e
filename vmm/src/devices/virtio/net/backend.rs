//! What a NIC needs from what it is connected to: a tap ([`super::tap`]).

use std::fs::File;
use std::io;
use std::sync::Arc;

use vmm_sys_util::epoll::Epoll;

use super::header::HEADER_BYTES;

/// Most pairs of queues of a NIC; up to this number it has one for each vCPU.
pub const PAIRS_MAX: usize = 4;
/// Most bytes of a frame with its header: 64 KiB of IP in Ethernet with a VLAN tag.
pub const FRAME_BYTES_MAX: usize = HEADER_BYTES + 18 + 65_535;

/// Sends and receives frames.
pub trait NetBackend: Send + Sync + 'static {
    /// How many pairs of queues it can serve.
    fn pairs(&self) -> usize;
    /// The next frame for this pair with its header; `WouldBlock`: there is none now.
    fn receive(&self, pair: usize, into: &mut [u8]) -> io::Result<usize>;
    /// Sends a frame of this pair with its header, immediately or not at all.
    fn send(&self, pair: usize, frame: &[u8]) -> io::Result<()>;
    /// A file on which each read receives a frame of this pair and each write sends one, if there is such a file now.
    /// Keep it for one frame only.
    fn file(&self, _pair: usize) -> Option<Arc<File>> {
        None
    }
    /// Sets the `TUN_F_…` offloads that the driver accepts.
    fn set_offloads(&self, offloads: u32) -> io::Result<()>;
    /// Distributes received frames to the first `pairs` pairs.
    fn use_pairs(&self, pairs: usize) -> io::Result<()>;
    /// Ready when there may be a frame for this pair: see `RxSource::source`.
    fn source(&self, pair: usize) -> &Epoll;
}
