//! Finds out which file sizes a folder allows, without touching a volume. All calls block on storage.

use std::fs::{self, File, OpenOptions};
use std::io::{self, ErrorKind, Seek, SeekFrom};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use drover_proto::pool_mark::MARK_FILE;
use drover_proto::v1::{PoolLimit, PoolStatus, Volume};
use drover_proto::{ApiError, Code};
use nix::errno::Errno;
use nix::fcntl::OFlag;

use crate::util::files::create_private;

const MIB: u64 = 1 << 20;
/// Maximum volume size in MiB, and so the upper bound of the probe.
const VOLUME_MIB_MAX: u64 = 64 << 20;

/// The maximum file size in the pool's folder, in whole MiB and at most that of the largest volume.
///
/// Linux refuses to seek beyond the file system's limit (lseek(2)), so no data is written. NFS and CephFS apply their
/// server's limit in the same way.
pub(super) fn file_bytes_max(folder: &Path) -> io::Result<u64> {
    // Probe a new file, because on ext4 the limit depends on the file's format. NFS needs a fallback: it lacks `O_TMPFILE`.
    let unnamed = OpenOptions::new()
        .write(true)
        .mode(0o600)
        .custom_flags(OFlag::O_TMPFILE.bits())
        .open(folder);
    let mut file = unnamed.or_else(|_| File::open(folder.join(MARK_FILE)))?;
    let (mut fits, mut too_large) = (0, VOLUME_MIB_MAX + 1);
    while too_large - fits > 1 {
        let mib = fits + (too_large - fits) / 2;
        match file.seek(SeekFrom::Start(mib * MIB)) {
            Ok(_) => fits = mib,
            Err(error) if error.kind() == ErrorKind::InvalidInput => too_large = mib,
            Err(error) => return Err(error),
        }
    }
    Ok(fits * MIB)
}

/// The file size limits of `pools`, in order. Pools without a limit are omitted.
pub fn limits(pools: Vec<PoolStatus>) -> Vec<PoolLimit> {
    let known = pools.into_iter().filter(|pool| pool.file_bytes_max > 0);
    known
        .map(|pool| PoolLimit {
            pool: pool.name,
            file_bytes_max: pool.file_bytes_max,
        })
        .collect()
}

/// Allocates the block that ends at `bytes`. Returns false if the file system cannot allocate.
pub(super) fn allocate_last_block(file: &File, bytes: u64) -> io::Result<bool> {
    const BLOCK: u64 = 4096;
    let signed = |value: u64| i64::try_from(value).map_err(io::Error::other);
    let (at, len) = (signed(bytes.saturating_sub(BLOCK))?, signed(BLOCK.min(bytes))?);
    match nix::fcntl::fallocate(file, nix::fcntl::FallocateFlags::empty(), at, len) {
        // NFS before 4.2 and CephFS do not support `fallocate`.
        Err(Errno::EOPNOTSUPP) => Ok(false),
        Err(errno) => Err(errno.into()),
        Ok(()) => Ok(true),
    }
}

/// Grows a scratch file in the pool's folder to `bytes`, as a volume's file would be grown.
pub(super) fn try_file_size(folder: &Path, host: &str, bytes: u64) -> io::Result<()> {
    // Concurrent trials on one host need unique names. The file is unlinked before it grows.
    let mut random = [0; 8];
    getrandom::fill(&mut random).map_err(|error| io::Error::other(error.to_string()))?;
    let path = folder.join(format!(".trial.{host}.{:x}", u64::from_le_bytes(random)));
    let file = create_private(&path)?;
    fs::remove_file(&path)?;
    if !allocate_last_block(&file, bytes)? {
        file.set_len(bytes)?;
    }
    file.sync_all()
}

/// The error for a failed file size trial.
pub fn refusal(volume: &Volume, bytes: u64, error: &io::Error) -> ApiError {
    let message = format!(
        "pool {} cannot hold a volume of {} MiB: {error}; choose a smaller size, make room, or move the volume",
        volume.pool,
        bytes / MIB
    );
    ApiError::new(Code::DiskUnusable, message).field("size_bytes")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_size_probe_finds_the_limit_and_leaves_no_files() {
        let pool = tempfile::tempdir().unwrap();
        fs::write(pool.path().join(MARK_FILE), "").unwrap();
        let limit = file_bytes_max(pool.path()).unwrap();
        try_file_size(pool.path(), "host1", limit).unwrap();
        if limit < VOLUME_MIB_MAX * MIB {
            let error = try_file_size(pool.path(), "host1", limit + MIB).unwrap_err();
            assert_eq!(error.kind(), ErrorKind::FileTooLarge);
        }
        try_file_size(pool.path(), "host1", u64::MAX).unwrap_err();
        assert_eq!(fs::read_dir(pool.path()).unwrap().count(), 1);
    }
}
