//! Makes fresh memory cost the same in every run. A machine that is a virtual machine itself may return free memory to its host. The first
//! touch of such a page is then a fault in the host: a GiB cost 0.2 s of processor time right after use, and up to 1.5 s otherwise. So before each
//! measurement as much memory as the run needs is touched, and freed at the last moment.

use std::ffi::c_void;
use std::num::NonZeroUsize;
use std::ptr::NonNull;

use anyhow::{Context, Result};
use nix::sys::mman::{MapFlags, MmapAdvise, ProtFlags, madvise, mmap_anonymous, munmap};

/// What a move takes beside its guest's memory, MiB: buffers of sockets, a process.
const BESIDE_MIB: u64 = 256;
const MIB: usize = 1 << 20;
const PAGE: usize = 4096;

/// Touched memory. Dropping it frees the memory for the measurement that follows.
pub struct Touched {
    start: NonNull<c_void>,
    bytes: usize,
}

impl Drop for Touched {
    #[allow(unsafe_code, reason = "the memory was mapped by hand")]
    fn drop(&mut self) {
        // SAFETY: the mapping belongs to this value, and nothing else refers to it.
        unsafe { munmap(self.start, self.bytes) }.expect("a whole mapping can be unmapped");
    }
}

/// Touches as much memory as a guest of `mib` MiB and what moves it will take.
#[allow(unsafe_code, reason = "memory that is touched and freed is mapped by hand")]
pub fn touch_memory(mib: u64) -> Result<Touched> {
    let bytes = usize::try_from(mib + BESIDE_MIB).context("a size that fits")? * MIB;
    let length = NonZeroUsize::new(bytes).context("some memory")?;
    let (protection, flags) = (
        ProtFlags::PROT_READ | ProtFlags::PROT_WRITE,
        MapFlags::MAP_PRIVATE,
    );
    // SAFETY: the mapping is anonymous and at an address that the kernel chooses.
    let start =
        unsafe { mmap_anonymous(None, length, protection, flags) }.context("mapping memory to touch")?;
    // SAFETY: the range is the mapping made above; the advice changes no content. A kernel without huge pages refuses, which is as well.
    let _ = unsafe { madvise(start, bytes, MmapAdvise::MADV_HUGEPAGE) };
    for at in (0..bytes).step_by(PAGE) {
        // SAFETY: `at` lies in the mapping, which can be written to and which nothing else knows of.
        unsafe { start.cast::<u8>().add(at).write_volatile(1) };
    }
    Ok(Touched { start, bytes })
}
