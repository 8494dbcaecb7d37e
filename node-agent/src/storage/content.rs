//! Reads the data of a volume or of a snapshot's file, whatever its storage is.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use drover_proto::ApiError;

use crate::host::copy;

/// Size of one read, in bytes. Equals the size of an RBD object.
pub const PIECE_BYTES: u64 = 4 << 20;

/// Receives a piece of a volume's data and its offset. Omitted ranges are zero.
pub type Sink<'a> = &'a dyn Fn(&[u8], u64) -> io::Result<()>;
/// Writes all data of a volume to a sink.
pub type Fill<'a> = &'a dyn Fn(Sink<'_>) -> Result<(), ApiError>;

/// A reader for immutable data.
pub trait Content: Send {
    /// The size in bytes.
    fn bytes(&self) -> io::Result<u64>;

    /// The allocated size in bytes; 0 if unknown.
    fn allocated_bytes(&self) -> u64 {
        0
    }

    /// The start and end offset of the next range between `at` and `end` that may contain non-zero data.
    fn next_data(&mut self, at: u64, end: u64) -> io::Result<Option<(u64, u64)>>;

    /// Fills `out` with the data at offset `at`.
    fn read(&mut self, out: &mut [u8], at: u64) -> io::Result<()>;

    /// Gives the data in the first `bytes_max` bytes to `sink`, piece by piece.
    fn read_all(&mut self, bytes_max: u64, sink: Sink<'_>) -> io::Result<()> {
        let (bytes, mut next) = (self.bytes()?.min(bytes_max), 0);
        while let Some((start, end)) = self.next_data(next, bytes)? {
            for at in (start..end).step_by(PIECE_BYTES as usize) {
                let mut piece = vec![0; (end - at).min(PIECE_BYTES) as usize];
                self.read(&mut piece, at)?;
                sink(&piece, at)?;
            }
            next = end;
        }
        Ok(())
    }
}

impl Content for File {
    fn allocated_bytes(&self) -> u64 {
        drover_proto::space::allocated_bytes(self)
    }

    fn bytes(&self) -> io::Result<u64> {
        self.metadata().map(|metadata| metadata.len())
    }

    fn next_data(&mut self, at: u64, end: u64) -> io::Result<Option<(u64, u64)>> {
        copy::next_data(self, at, end)
    }

    fn read(&mut self, out: &mut [u8], at: u64) -> io::Result<()> {
        self.read_exact_at(out, at)
    }
}
