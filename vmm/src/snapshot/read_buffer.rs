//! A buffer for reading a disk in order. Disks bypass the page cache, so the kernel does not read ahead.

use crate::memory::backing::PAGE;

/// The size of one read.
pub(super) const READ_BYTES: u64 = 1 << 20;

/// [`READ_BYTES`] that are aligned for direct I/O.
pub(super) struct ReadBuffer(Vec<u8>);

impl ReadBuffer {
    pub fn new() -> Self {
        Self(vec![0; (READ_BYTES + PAGE) as usize])
    }

    /// Its first `len` bytes.
    pub fn first(&mut self, len: u64) -> &mut [u8] {
        let start = self.0.as_ptr().align_offset(PAGE as usize);
        &mut self.0[start..][..len as usize]
    }
}
