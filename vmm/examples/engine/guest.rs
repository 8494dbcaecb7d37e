//! The content of the guest's memory: random pages at its start, a writer of some of them, and a checksum.

use anyhow::{Result, ensure};
use drover_vmm::memory::Memory;
use drover_vmm::memory::backing::{HUGE_PAGE, PAGE};
use nix::errno::Errno;
use nix::unistd::{Whence, lseek};

pub const PAGES_PER_HUGE_PAGE: u64 = HUGE_PAGE / PAGE;
/// Pages that are written at once.
const BLOCK_PAGES: u64 = 16;
/// One of this many huge pages belongs to the hot set.
const HOT_INTERVAL: u64 = 4;
/// Pages that the engine reads for each page that the guest writes. Above 1, pre-copy converges without a throttle.
const READS_PER_WRITE: u64 = 2;

/// The first page of each huge page within `bytes`.
pub fn huge_pages(bytes: u64) -> impl Iterator<Item = u64> {
    (0..bytes / HUGE_PAGE).map(|number| number * PAGES_PER_HUGE_PAGE)
}

/// Writes a block that neither compresses nor resembles the block of another `seed`.
fn write_block(memory: &Memory, first: u64, seed: u64) {
    let mut block = [0; (BLOCK_PAGES * PAGE) as usize];
    blake3::Hasher::new()
        .update(&seed.to_le_bytes())
        .finalize_xof()
        .fill(&mut block);
    memory
        .write_pages(first, &block)
        .expect("the machine has memory for the guest");
}

/// Memory of `bytes`, whose first `used_bytes` are random.
pub fn populated(bytes: u64, used_bytes: u64) -> Result<Memory> {
    let memory = Memory::new(bytes, true)?;
    for first in (0..used_bytes / PAGE).step_by(BLOCK_PAGES as usize) {
        write_block(&memory, first, first);
    }
    Ok(memory)
}

/// The checksum of the first `used_bytes`. Fails unless the rest is a hole.
pub fn checksum(memory: &Memory, used_bytes: u64) -> Result<u32> {
    let data = lseek(memory.file(), used_bytes.try_into()?, Whence::SeekData);
    ensure!(
        data == Err(Errno::ENXIO),
        "unused guest memory was allocated: {data:?}"
    );
    let mut hasher = crc32fast::Hasher::new();
    for first in huge_pages(used_bytes) {
        hasher.update(memory.borrow_pages(first, PAGES_PER_HUGE_PAGE)?);
    }
    Ok(hasher.finalize())
}

/// Rewrites the hot set in a cycle. It follows the engine's progress instead of a clock, so that the machine's speed and
/// load hardly affect the bytes sent.
pub struct Writer {
    hot_pages: u64,
    read: u64,
    written: u64,
}

impl Writer {
    pub fn new(used_bytes: u64) -> Self {
        Self {
            hot_pages: used_bytes / PAGE / HOT_INTERVAL,
            read: 0,
            written: 0,
        }
    }

    /// Makes the writes that are due once the engine has read `pages` more.
    pub fn advance(&mut self, memory: &Memory, pages: u64) {
        self.read += pages;
        while self.written + BLOCK_PAGES <= self.read / READS_PER_WRITE {
            let position = self.written % self.hot_pages;
            let offset = position % PAGES_PER_HUGE_PAGE;
            write_block(memory, (position - offset) * HOT_INTERVAL + offset, !self.written);
            self.written += BLOCK_PAGES;
        }
    }
}
