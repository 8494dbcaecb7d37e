//! Buffers that a disk with direct I/O can use without a copy.

use std::ops::{Deref, DerefMut, Range};

use super::{BATCH_BYTES, BLOCK};

/// A buffer aligned to 4 KiB.
#[derive(Default)]
pub struct AlignedBuffer {
    memory: Vec<u8>,
    aligned: Range<usize>,
}

impl AlignedBuffer {
    /// Allocates a zeroed buffer of `len` bytes.
    pub fn new(len: usize) -> Self {
        let memory = vec![0_u8; len + BLOCK as usize];
        let start = memory.as_ptr().align_offset(BLOCK as usize);
        let aligned = start..start + len;
        Self { memory, aligned }
    }
}

impl Deref for AlignedBuffer {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.memory[self.aligned.clone()]
    }
}

impl DerefMut for AlignedBuffer {
    fn deref_mut(&mut self) -> &mut [u8] {
        &mut self.memory[self.aligned.clone()]
    }
}

/// A pool of maximum-size buffers. Without reuse, the allocator would return their pages to the kernel.
#[derive(Default)]
pub(super) struct Buffers(Vec<AlignedBuffer>);

impl Buffers {
    /// Returns a buffer of `len` bytes, which may contain stale data.
    pub fn take(&mut self, len: usize) -> AlignedBuffer {
        if len == 0 {
            return AlignedBuffer::default();
        }
        self.0
            .pop_if(|spare| spare.len() == len)
            .unwrap_or_else(|| AlignedBuffer::new(len))
    }

    pub fn put_back(&mut self, buffer: AlignedBuffer) {
        if buffer.len() == BATCH_BYTES {
            self.0.push(buffer);
        }
    }
}
