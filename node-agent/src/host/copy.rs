//! Copies a file's content: as a reflink if the file system supports it, else without its holes. No copy uses the
//! [reserve](drover_proto::space) of its file system.

use std::cell::Cell;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

use drover_migration::zero::is_zero;
use drover_proto::space::{Guard, Space, allocated_bytes};
use rustix::fs::{Advice, SeekFrom, fadvise, fstatfs, ioctl_ficlone, seek};
use rustix::io::Errno;

/// Bytes copied between two calls of `may_continue`.
const BLOCK_BYTES: usize = 1 << 20;
/// Blocks of this size that contain only zeros are not written.
const PIECE_BYTES: usize = 64 << 10;
/// Number of concurrent copies whose unsynced data must fit into a file system without using its reserve.
const COPIES_MAX: u64 = 16;
/// Bytes that a copy writes between two write-back requests.
const WRITE_BACK_BYTES: u64 = 16 << 20;
/// `f_type` (statfs(2)) of ZFS.
const ZFS: i64 = 0x2fc1_2fc1;

/// Copies `from` to `to`, which must be empty and at least as large. `may_continue` gets the number of processed bytes and
/// returns false to cancel, which is an error.
pub fn copy(from: &File, to: &File, may_continue: &dyn Fn(u64) -> bool) -> io::Result<()> {
    copy_needing(0, from, to, may_continue)
}

/// Like [`copy`], for a sparse file: fails at once if there is no space for the allocated size of `from`.
pub fn copy_thin(from: &File, to: &File, may_continue: &dyn Fn(u64) -> bool) -> io::Result<()> {
    copy_needing(allocated_bytes(from), from, to, may_continue)
}

fn copy_needing(needed: u64, from: &File, to: &File, may_continue: &dyn Fn(u64) -> bool) -> io::Result<()> {
    let bytes = from.metadata()?.len();
    if !may_continue(0) {
        return Err(stopped());
    }
    if ioctl_ficlone(to, from).is_ok() {
        may_continue(bytes);
        return Ok(());
    }
    if needed > 0
        && let Some(space) = Space::of_file(to)
    {
        space.check(needed)?;
    }
    copy_data(from, to, bytes, fstatfs(from)?.f_type, may_continue)
}

/// Copies the first `bytes` of `from`, whose `f_type` is `file_system`.
fn copy_data(
    from: &File,
    to: &File,
    bytes: u64,
    file_system: i64,
    may_continue: &dyn Fn(u64) -> bool,
) -> io::Result<()> {
    let (writer, mut block) = (GuardedWriter::default(), vec![0; BLOCK_BYTES]);
    let mut at = 0;
    while let Some((start, end)) = next_data_on(|| Ok(file_system), from, at, bytes)? {
        at = start;
        while at < end {
            let left = usize::try_from(end - at).unwrap_or(BLOCK_BYTES);
            let part = &mut block[..left.min(BLOCK_BYTES)];
            from.read_exact_at(part, at)?;
            writer.write(to, part, at)?;
            at += part.len() as u64;
            if !may_continue(at) {
                return Err(stopped());
            }
        }
    }
    may_continue(bytes);
    Ok(())
}

/// Whether files in the folder can be copied as reflinks. Leaves no file behind.
pub(crate) fn supports_reflinks(folder: &Path) -> io::Result<bool> {
    let (from, to) = (tempfile::tempfile_in(folder)?, tempfile::tempfile_in(folder)?);
    // Write some data: cloning an empty file may succeed without reflink support.
    from.write_all_at(&[1; 4096], 0)?;
    match ioctl_ficlone(&to, &from) {
        Err(error @ (Errno::NOSPC | Errno::DQUOT | Errno::IO)) => Err(error.into()),
        cloned => Ok(cloned.is_ok()),
    }
}

/// Writes one copy into an empty file, and fails with `StorageFull` before it would use the reserve.
#[derive(Debug, Default)]
pub struct GuardedWriter {
    guard: Guard,
    unsynced_bytes: Cell<u64>,
}

impl GuardedWriter {
    /// Writes `data` at byte `at`, but skips zeros: many file systems do not report holes.
    pub fn write(&self, to: &File, data: &[u8], at: u64) -> io::Result<()> {
        for (piece, at) in data.chunks(PIECE_BYTES).zip((at..).step_by(PIECE_BYTES)) {
            if !is_zero(piece) {
                self.admit(to, piece.len() as u64)?;
                to.write_all_at(piece, at)?;
            }
        }
        Ok(())
    }

    fn admit(&self, to: &File, bytes: u64) -> io::Result<()> {
        if !self.guard.spend(bytes) {
            let mut space = Space::of_file(to);
            if must_sync(space, self.unsynced_bytes.get()) {
                to.sync_data()?;
                self.unsynced_bytes.set(0);
                space = Space::of_file(to);
            }
            self.guard.renew(bytes, space)?;
        }
        self.unsynced_bytes.set(self.unsynced_bytes.get() + bytes);
        if self.unsynced_bytes.get() % WRITE_BACK_BYTES < bytes {
            // Starts to write the dirty pages, and frees those that are written. So the storage works during the copy, and the
            // copy does not fill the host's memory. The final sync reports any failure.
            let _ = fadvise(to, 0, None, Advice::DontNeed);
        }
        Ok(())
    }
}

/// Whether free space is so low that `unsynced_bytes` must be synced. A network file system does not count data that is
/// still in a host's page cache.
fn must_sync(space: Option<Space>, unsynced_bytes: u64) -> bool {
    space.is_some_and(|space| space.check(unsynced_bytes.saturating_mul(COPIES_MAX)).is_err())
}

/// Fails if little more than the reserve is left on the file system of `file`.
pub fn check_space(file: &File) -> io::Result<()> {
    Ok(Guard::for_copy().renew(0, Space::of_file(file))?)
}

/// The error of a cancelled copy.
pub fn stopped() -> io::Error {
    io::Error::new(io::ErrorKind::Interrupted, "cancelled")
}

/// The next range at or after `at` that is not a hole.
pub(crate) fn next_data(file: &File, at: u64, bytes: u64) -> io::Result<Option<(u64, u64)>> {
    next_data_on(|| Ok(fstatfs(file)?.f_type), file, at, bytes)
}

/// `file_system` returns the file's `f_type`. It is called only for a hole, because it may ask a server.
fn next_data_on(
    file_system: impl FnOnce() -> io::Result<i64>,
    file: &File,
    at: u64,
    bytes: u64,
) -> io::Result<Option<(u64, u64)>> {
    if at >= bytes {
        return Ok(None);
    }
    match seek(file, SeekFrom::Data(at)) {
        // OpenZFS before 2.1.14 and 2.2.2 reports false holes in a file that was just written (CVE-2023-49298).
        found if found != Ok(at) && file_system()? == ZFS => Ok(Some((at, bytes))),
        Ok(start) => Ok(Some((start, seek(file, SeekFrom::Hole(start))?.min(bytes)))),
        // The rest of the file is a hole (lseek(2)).
        Err(Errno::NXIO) => Ok(None),
        // The file system does not report holes.
        Err(Errno::INVAL) => Ok(Some((at, bytes))),
        Err(error) => Err(error.into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copy_preserves_data_and_holes_of_all_sizes() {
        let dir = tempfile::tempdir().unwrap();
        let from = File::create_new(dir.path().join("from")).unwrap();
        let bytes = 5 * BLOCK_BYTES as u64 + 512;
        from.set_len(bytes).unwrap();
        for (at, length) in [
            (0, 1),
            (4096 * 3 + 5, 9_000),
            (BLOCK_BYTES, BLOCK_BYTES + 1),
            (5 * BLOCK_BYTES, 512),
        ] {
            from.write_all_at(&vec![7; length], at as u64).unwrap();
        }
        let from = File::open(dir.path().join("from")).unwrap();
        let to = File::create_new(dir.path().join("to")).unwrap();
        to.set_len(bytes).unwrap();
        let told = std::cell::Cell::new(0);
        let rises = |done| {
            assert!(done >= told.get());
            told.set(done);
            true
        };
        copy(&from, &to, &rises).unwrap();
        assert_eq!(told.get(), bytes);
        let read = |name| std::fs::read(dir.path().join(name)).unwrap();
        assert!(read("from") == read("to"));
    }

    #[test]
    fn copy_from_zfs_reads_all_holes_and_stays_sparse() {
        let block = BLOCK_BYTES as u64;
        for data_blocks in [&[][..], &[0], &[3], &[0, 3, 7]] {
            let [from, to] = [(); 2].map(|()| tempfile::NamedTempFile::new().unwrap());
            for file in [&from, &to] {
                file.as_file().set_len(8 * block).unwrap();
            }
            for number in data_blocks {
                from.as_file().write_all_at(&[7; 4096], number * block).unwrap();
            }
            let read = Cell::new(0);
            copy_data(from.as_file(), to.as_file(), 8 * block, ZFS, &|done| {
                assert!(
                    done - read.replace(done) <= block,
                    "{data_blocks:?}: skipped a hole before {done}"
                );
                true
            })
            .unwrap();
            assert!(std::fs::read(&from).unwrap() == std::fs::read(&to).unwrap());
            let allocated_max = ((data_blocks.len() + 1) * PIECE_BYTES) as u64;
            assert!(allocated_bytes(to.as_file()) <= allocated_max, "{data_blocks:?}");
        }
    }

    #[test]
    fn guarded_writer_allocates_no_space_for_zeros() {
        let dir = tempfile::tempdir().unwrap();
        let to = File::create_new(dir.path().join("to")).unwrap();
        let mut data = vec![0; 64 * PIECE_BYTES];
        to.set_len(data.len() as u64).unwrap();
        data[9 * PIECE_BYTES + 17] = 7;
        GuardedWriter::default().write(&to, &data, 0).unwrap();
        assert!(std::fs::read(dir.path().join("to")).unwrap() == data);
        let allocated = std::os::unix::fs::MetadataExt::blocks(&to.metadata().unwrap()) * 512;
        assert!(
            allocated <= 2 * PIECE_BYTES as u64,
            "{allocated} bytes of one that is none"
        );
    }
}
