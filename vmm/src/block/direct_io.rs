//! `O_DIRECT`: which files use it, and how they serve requests that are not aligned.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::unix::fs::FileExt;
use std::sync::LazyLock;

use drover_migration::disks::AlignedBuffer;
use rustix::fs::{AtFlags, StatxFlags, statx};

use super::{SECTOR, stable_pages};
use crate::memory::backing::PAGE;

/// `f_type` (statfs(2)) of file systems.
pub(super) const EXT4: i64 = 0xef53;
pub(super) const XFS: i64 = 0x5846_5342;
pub(super) const BTRFS: i64 = 0x9123_683e;
pub(crate) const ZFS: i64 = 0x2fc1_2fc1;
const NFS: i64 = 0x6969;

/// The largest buffer for a request that is not aligned.
const BOUNCE_BYTES_MAX: u64 = 1 << 20;

/// How disks in files are accessed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IoMode {
    /// By io_uring on block devices, ext4, XFS and NFS.
    Auto,
    /// By io_uring on other file systems and devices too. Some of them then execute one request at a time.
    IoUring,
    /// By threads, through the page cache.
    Threads,
}

impl IoMode {
    /// The mode in the environment variable `DROVER_DISK_IO`.
    pub fn configured() -> Self {
        static MODE: LazyLock<IoMode> = LazyLock::new(|| {
            let value = std::env::var_os("DROVER_DISK_IO").unwrap_or_default();
            match value.to_string_lossy().trim() {
                "" | "auto" => IoMode::Auto,
                "io_uring" => IoMode::IoUring,
                "threads" => IoMode::Threads,
                other => {
                    tracing::error!(
                        "DROVER_DISK_IO is {other:?}, must be auto, io_uring or threads; using threads"
                    );
                    IoMode::Threads
                }
            }
        });
        *MODE
    }
}

/// The I/O path of a file that does not support `O_DIRECT`.
pub(super) const UNSUPPORTED: &str = "threads (no direct I/O on this file system)";

/// The alignment that `O_DIRECT` needs for offsets, lengths and addresses. `file_system` is `None` for a block device. The error
/// is the I/O path that the disk has instead.
pub(super) fn alignment(file: &File, file_system: Option<i64>, mode: IoMode) -> Result<u64, &'static str> {
    match (mode, file_system) {
        (IoMode::Threads, _) => return Err("threads (DROVER_DISK_IO)"),
        // A guest may change a buffer during its write, which would leave a block with a wrong checksum.
        (_, Some(BTRFS | ZFS)) => return Err(UNSUPPORTED),
        (IoMode::Auto, Some(NFS)) if stable_pages::are_needed(file) => {
            return Err("threads (the NFS mount signs or encrypts its data, or is unknown)");
        }
        // Its client needs no alignment, whatever it recommends.
        (_, Some(NFS)) => return Ok(SECTOR),
        (IoMode::Auto, None | Some(EXT4 | XFS)) if stable_pages::are_needed(file) => {
            return Err("threads (the block device mirrors or checksums its data, or is unknown)");
        }
        (IoMode::Auto, None | Some(EXT4 | XFS)) | (IoMode::IoUring, _) => {}
        (IoMode::Auto, _) => return Err(UNSUPPORTED),
    }
    // Trying a read proves nothing, because a hole accepts any alignment.
    let stat = statx(file, "", AtFlags::EMPTY_PATH, StatxFlags::DIOALIGN).ok();
    let stat = stat.filter(|stat| stat.stx_mask & StatxFlags::DIOALIGN.bits() != 0);
    match stat.map(|stat| u64::from(stat.stx_dio_offset_align.max(stat.stx_dio_mem_align))) {
        None => Ok(PAGE),
        Some(bytes) if bytes.is_power_of_two() && bytes <= PAGE => Ok(bytes.max(SECTOR)),
        Some(_) => Err(UNSUPPORTED),
    }
}

/// A file whose requests must be aligned.
pub(super) struct AlignedFile<'a> {
    pub(super) file: &'a File,
    /// 1: any request is.
    pub(super) alignment: u64,
}

impl AlignedFile<'_> {
    fn accepts(&self, buffer: &[u8], at: u64) -> bool {
        (at | (buffer.as_ptr().addr() | buffer.len()) as u64).is_multiple_of(self.alignment)
    }

    /// Reads exactly `out.len()` bytes.
    pub(super) fn read_at(&self, out: &mut [u8], at: u64) -> io::Result<()> {
        if self.accepts(out, at) {
            return self.file.read_exact_at(out, at);
        }
        self.bounce(at, out.len(), |blocks, begin, Part { skip, done, len }| {
            self.read_blocks(blocks, begin, skip + len)?;
            out[done..][..len].copy_from_slice(&blocks[skip..][..len]);
            Ok(())
        })
    }

    /// Writes all of `data`. A partial block is read first, so nobody else may change that block meanwhile.
    pub(super) fn write_at(&self, data: &[u8], at: u64) -> io::Result<()> {
        if self.accepts(data, at) {
            return self.file.write_all_at(data, at);
        }
        self.bounce(at, data.len(), |blocks, begin, Part { skip, done, len }| {
            if len < blocks.len() {
                self.read_blocks(blocks, begin, skip + len)?;
            }
            blocks[skip..][..len].copy_from_slice(&data[done..][..len]);
            self.file.write_all_at(blocks, begin)
        })
    }

    /// Reads `blocks`, of which only the first `needed` bytes must exist: a file may have grown by a part of a block.
    fn read_blocks(&self, blocks: &mut [u8], at: u64, needed: usize) -> io::Result<()> {
        let mut done = 0;
        while done < needed {
            match self.file.read_at(&mut blocks[done..], at + done as u64) {
                Ok(0) => return Err(ErrorKind::UnexpectedEof.into()),
                Ok(bytes) => done += bytes,
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        blocks[done..].fill(0);
        Ok(())
    }

    /// Calls `step` with an aligned buffer and its offset in the file, until the buffers have covered `len` bytes from `at` on.
    fn bounce(
        &self,
        at: u64,
        len: usize,
        mut step: impl FnMut(&mut [u8], u64, Part) -> io::Result<()>,
    ) -> io::Result<()> {
        let (block, most) = (self.alignment as usize, BOUNCE_BYTES_MAX as usize);
        let mut memory = AlignedBuffer::new(len.min(most) + 2 * block);
        let mut done = 0;
        while done < len {
            let position = at + done as u64;
            let skip = (position % self.alignment) as usize;
            let now = (len - done).min(most - skip);
            let blocks = &mut memory[..(skip + now).next_multiple_of(block)];
            step(blocks, position - skip as u64, Part { skip, done, len: now })?;
            done += now;
        }
        Ok(())
    }
}

/// The bytes of a request that are in one aligned buffer.
struct Part {
    /// Their position in that buffer.
    skip: usize,
    /// Their position in the request.
    done: usize,
    len: usize,
}
