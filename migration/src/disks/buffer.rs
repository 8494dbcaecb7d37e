//! Buffers that a disk with direct I/O can use without a copy.

use std::ops::{Deref, DerefMut, Range};

use super::{BATCH_BYTES, BLOCK};

/// Bytes that begin at a multiple of [`BLOCK`] in memory.
#[derive(Default)]
pub(super) struct Buffer {
    memory: Vec<u8>,
    aligned: Range<usize>,
}

impl Deref for Buffer {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.memory[self.aligned.clone()]
    }
}

impl DerefMut for Buffer {
    fn deref_mut(&mut self) -> &mut [u8] {
        &mut self.memory[self.aligned.clone()]
    }
}

/// Reuses the buffers of the largest size, whose pages the allocator would return to the kernel.
#[derive(Default)]
pub(super) struct Buffers(Vec<Buffer>);

impl Buffers {
    /// A buffer of `len` bytes with any content.
    pub fn take(&mut self, len: usize) -> Buffer {
        if len == 0 {
            return Buffer::default();
        }
        self.0.pop_if(|spare| spare.len() == len).unwrap_or_else(|| {
            let memory = vec![0_u8; len + BLOCK as usize];
            let start = memory.as_ptr().align_offset(BLOCK as usize);
            let aligned = start..start + len;
            Buffer { memory, aligned }
        })
    }

    pub fn put_back(&mut self, buffer: Buffer) {
        if buffer.len() == BATCH_BYTES {
            self.0.push(buffer);
        }
    }
}
