//! Read access to a disk or an image, and helpers for parsing what is stored there.

use std::io;

use super::SECTOR;
use super::disk::Disk;

/// A source of bytes, addressed by offset.
pub trait Storage {
    /// Fills `out` with the bytes from `at` on.
    fn read_at(&self, out: &mut [u8], at: u64) -> io::Result<()>;
    /// How many there are.
    fn bytes(&self) -> u64;
}

impl Storage for Disk {
    fn read_at(&self, out: &mut [u8], at: u64) -> io::Result<()> {
        Disk::read_at(self, out, at)
    }

    fn bytes(&self) -> u64 {
        self.sectors() * SECTOR
    }
}

impl Storage for &[u8] {
    fn read_at(&self, out: &mut [u8], at: u64) -> io::Result<()> {
        let from = usize::try_from(at).ok().and_then(|at| self.get(at..));
        let bytes = from.and_then(|bytes| bytes.get(..out.len()));
        out.copy_from_slice(bytes.ok_or(io::ErrorKind::UnexpectedEof)?);
        Ok(())
    }

    fn bytes(&self) -> u64 {
        self.len() as u64
    }
}

/// An error for data that violates its format.
pub fn damaged(what: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what.into())
}

/// The little-endian integer at `at`; 0 beyond the end.
macro_rules! little {
    ($($name:ident: $type:ty),*) => {$(
        /// The little-endian integer at `at`; 0 beyond the end.
        pub fn $name(bytes: &[u8], at: usize) -> $type {
            let found = bytes.get(at..).and_then(|bytes| bytes.first_chunk());
            <$type>::from_le_bytes(found.copied().unwrap_or_default())
        }
    )*};
}
little!(le16: u16, le32: u32, le64: u64);
