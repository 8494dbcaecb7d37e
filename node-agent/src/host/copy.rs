//! Copies a file's content: as a reflink if the file system supports it, else without its holes.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use rustix::fs::{SeekFrom, ioctl_ficlone, seek};
use rustix::io::Errno;

/// Bytes copied between two calls of `may_continue`.
const BLOCK_BYTES: usize = 1 << 20;
/// Blocks of this size that contain only zeros are not written.
const PIECE_BYTES: usize = 64 << 10;
/// Free space that an image or a move must leave on its file system, which may also hold the agent's own folder.
const RESERVE_BYTES: u64 = drover_proto::POOL_RESERVE_BYTES;

/// Copies `from` to `to`, which must be empty and at least as large. `may_continue` gets the number of processed bytes and
/// returns false to cancel, which is an error.
pub fn copy(from: &File, to: &File, may_continue: &dyn Fn(u64) -> bool) -> io::Result<()> {
    let bytes = from.metadata()?.len();
    if !may_continue(0) {
        return Err(stopped());
    }
    if ioctl_ficlone(to, from).is_ok() {
        may_continue(bytes);
        return Ok(());
    }
    let mut block = vec![0; BLOCK_BYTES];
    let mut at = 0;
    while let Some((start, end)) = next_data(from, at, bytes)? {
        at = start;
        while at < end {
            let left = usize::try_from(end - at).unwrap_or(BLOCK_BYTES);
            let part = &mut block[..left.min(BLOCK_BYTES)];
            from.read_exact_at(part, at)?;
            write_nonzero(to, part, at)?;
            at += part.len() as u64;
            if !may_continue(at) {
                return Err(stopped());
            }
        }
    }
    may_continue(bytes);
    Ok(())
}

/// Writes `data` at byte `at` of an empty file, but skips zeros: many file systems do not report holes.
pub fn write_nonzero(to: &File, data: &[u8], at: u64) -> io::Result<()> {
    let mut at = at;
    for piece in data.chunks(PIECE_BYTES) {
        if piece.iter().any(|byte| *byte != 0) {
            to.write_all_at(piece, at)?;
        }
        at += piece.len() as u64;
    }
    Ok(())
}

/// Fails if little space is left on the file system of `file`.
pub fn check_space(file: &File) -> io::Result<()> {
    let space = rustix::fs::fstatvfs(file)?;
    if space.f_bavail.saturating_mul(space.f_frsize) < RESERVE_BYTES {
        let message = format!("less than {} MiB would be left", RESERVE_BYTES >> 20);
        return Err(io::Error::new(io::ErrorKind::StorageFull, message));
    }
    Ok(())
}

/// The error of a cancelled copy.
pub fn stopped() -> io::Error {
    io::Error::new(io::ErrorKind::Interrupted, "cancelled")
}

/// The next range at or after `at` that is not a hole.
pub(crate) fn next_data(file: &File, at: u64, bytes: u64) -> io::Result<Option<(u64, u64)>> {
    if at >= bytes {
        return Ok(None);
    }
    match seek(file, SeekFrom::Data(at)) {
        Ok(start) => Ok(Some((start, seek(file, SeekFrom::Hole(start))?.min(bytes)))),
        // Only a hole is left (lseek(2)).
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
    fn ranges_and_holes_of_all_sizes_arrive() {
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
    fn what_is_zero_takes_no_room_where_holes_are_not_told() {
        let dir = tempfile::tempdir().unwrap();
        let to = File::create_new(dir.path().join("to")).unwrap();
        let mut data = vec![0; 64 * PIECE_BYTES];
        to.set_len(data.len() as u64).unwrap();
        data[9 * PIECE_BYTES + 17] = 7;
        write_nonzero(&to, &data, 0).unwrap();
        assert!(std::fs::read(dir.path().join("to")).unwrap() == data);
        let allocated = std::os::unix::fs::MetadataExt::blocks(&to.metadata().unwrap()) * 512;
        assert!(
            allocated <= 2 * PIECE_BYTES as u64,
            "{allocated} bytes of one that is none"
        );
    }
}
