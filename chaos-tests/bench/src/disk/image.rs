//! The file that all runs use. It is fully written, and has no name, so it disappears even if the benchmark is killed.

use std::fs::File;
use std::io::Write;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use drover_probe::PAGE_SIZE;
use drover_probe::pattern::Random;
use nix::sys::statfs::{TMPFS_MAGIC, fstatfs};

use crate::host::evict;
use crate::interrupt;

const MIB: u64 = 1 << 20;
/// The page cache holds at most this much of a file that is being written.
const CACHED_MIB_MAX: u64 = 64;

/// A disk with the content that [`drover_probe::timed`] expects.
pub struct Image(File);

impl Image {
    pub fn create(folder: &Path, size_mib: u64) -> Result<Self> {
        let mut file = tempfile::tempfile_in(folder).context("creating the disk")?;
        ensure!(
            fstatfs(&file)?.filesystem_type() != TMPFS_MAGIC,
            "this folder is in memory; name one on a disk"
        );
        let mut random = Random::new(1);
        let mut data: Vec<u8> = (0..MIB / 8).flat_map(|_| random.number().to_le_bytes()).collect();
        for mib in 0..size_mib {
            for (number, block) in (mib * MIB / PAGE_SIZE..).zip(data.chunks_mut(PAGE_SIZE as usize)) {
                block[..8].copy_from_slice(&number.to_le_bytes());
            }
            file.write_all(&data).context("writing the disk")?;
            if mib.is_multiple_of(CACHED_MIB_MAX) {
                evict(&file)?;
                interrupt::check()?;
            }
        }
        Ok(Self(file))
    }

    /// A path by which other processes can open it.
    pub fn path(&self) -> PathBuf {
        format!("/proc/{}/fd/{}", std::process::id(), self.0.as_raw_fd()).into()
    }

    /// Writes back the previous run's data, and empties the file's page cache.
    pub fn evict(&self) -> Result<()> {
        evict(&self.0)
    }
}
