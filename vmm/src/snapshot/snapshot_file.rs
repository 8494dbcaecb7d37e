//! A file of a snapshot while it is written: in blocks, in any order, each once; zero blocks stay holes.
//!
//! Digests of blocks are kept only until all blocks before them are written, so their memory depends on how far the
//! guest writes ahead of the copy, not on the size of its disk.

use std::collections::BTreeMap;
use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use drover_proto::space::{Guard, Shortage, Space};
use drover_proto::{ApiError, Code};

use super::format::{BLOCK, BLOCK_BYTES, Digest, FileEntry, chunk_bytes, digest, fold, is_zero};

/// The error for a file that could not be written.
pub fn write_error(path: &Path, error: &io::Error) -> ApiError {
    ApiError::new(Code::SnapshotFailed, format!("{}: {error}", path.display()))
}

/// Creates a file that must not exist yet.
pub fn create_new(path: &Path) -> Result<File, ApiError> {
    let made = OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(path);
    made.map_err(|error| write_error(path, &error))
}

/// A file, and the digests of the blocks written so far.
#[derive(Debug)]
pub struct SnapshotFile {
    name: String,
    path: PathBuf,
    file: File,
    bytes: u64,
    guard: Guard,
    /// Bytes written since the last sync.
    dirty_bytes: u64,
    /// Digests of the complete chunks, from the first on.
    digests: Vec<String>,
    /// Digests of the nonzero blocks in other chunks.
    pending_digests: BTreeMap<u64, Digest>,
}

impl SnapshotFile {
    /// Creates the file as a single hole. It must not exist yet.
    pub fn create(folder: &Path, name: &str, bytes: u64) -> Result<Self, ApiError> {
        let path = folder.join(name);
        Self::from_empty_file(create_new(&path)?, path, name, bytes)
    }

    /// Uses an existing empty file, which becomes a single hole.
    pub fn from_empty_file(file: File, path: PathBuf, name: &str, bytes: u64) -> Result<Self, ApiError> {
        file.set_len(bytes).map_err(|error| write_error(&path, &error))?;
        Ok(Self {
            name: name.to_owned(),
            path,
            file,
            bytes,
            guard: Guard::for_copy(),
            dirty_bytes: 0,
            digests: Vec::new(),
            pending_digests: BTreeMap::new(),
        })
    }

    /// Checks that its file system has space for `bytes` besides the reserve.
    pub fn check_space(&self, bytes: u64) -> Result<(), ApiError> {
        let checked = Space::of_file(&self.file).map_or(Ok(()), |space| space.check(bytes));
        checked.map_err(|shortage| self.no_space(&shortage))
    }

    fn no_space(&self, shortage: &Shortage) -> ApiError {
        let storage = format!("{}: its file system", self.path.display());
        ApiError::typed(Code::SnapshotFailed, shortage.text(&storage))
    }

    /// Makes it a reflink of `source`, instead of writing blocks; false if the file system cannot. Its digests are wrong then.
    pub fn share_blocks_of(&self, source: &File) -> bool {
        rustix::fs::ioctl_ficlone(&self.file, source).is_ok()
    }

    /// Writes block `index`; returns the number of bytes written.
    pub fn write_block(&mut self, index: u64, data: &[u8]) -> Result<u64, ApiError> {
        let at = index * BLOCK_BYTES;
        let expected = self.bytes.saturating_sub(at).min(BLOCK_BYTES);
        assert_eq!(data.len() as u64, expected, "a whole block, or the last one");
        assert!(
            index >= self.digests.len() as u64 * self.chunk(),
            "its chunk is listed"
        );
        if is_zero(data) {
            return Ok(0);
        }
        let admitted = self.guard.admit(expected, || Space::of_file(&self.file));
        admitted.map_err(|shortage| self.no_space(&shortage))?;
        self.pending_digests.insert(index, digest(data));
        self.file
            .write_all_at(data, at)
            .map_err(|error| write_error(&self.path, &error))?;
        self.dirty_bytes += data.len() as u64;
        Ok(data.len() as u64)
    }

    /// Bytes that may be only in the page cache.
    pub fn dirty_bytes(&self) -> u64 {
        self.dirty_bytes
    }

    /// Writes them to the storage.
    pub fn sync(&mut self) -> Result<(), ApiError> {
        self.dirty_bytes = 0;
        self.file
            .sync_data()
            .map_err(|error| write_error(&self.path, &error))
    }

    /// All blocks below `index` were written.
    pub fn advance_to(&mut self, index: u64) {
        while (self.digests.len() as u64 + 1) * self.chunk() <= index {
            self.digest_next_chunk();
        }
    }

    /// Number of block digests kept in memory.
    pub fn pending_digests(&self) -> usize {
        self.pending_digests.len()
    }

    /// Number of blocks in a chunk.
    fn chunk(&self) -> u64 {
        chunk_bytes(self.bytes) / BLOCK_BYTES
    }

    fn digest_next_chunk(&mut self) {
        let first = self.digests.len() as u64 * self.chunk();
        let count = self.chunk().min(self.bytes.div_ceil(BLOCK_BYTES) - first);
        if self.pending_digests.range(first..first + count).next().is_none() {
            return self.digests.push(fold(&[]));
        }
        let digests =
            (first..first + count).map(|block| self.pending_digests.remove(&block).unwrap_or_default());
        let folded = fold(&digests.collect::<Vec<_>>());
        self.digests.push(folded);
    }

    /// Writes the whole content of a small file.
    pub fn write_all_blocks(&mut self, data: &[u8]) -> Result<(), ApiError> {
        for (index, block) in (0..).zip(data.chunks(BLOCK)) {
            self.write_block(index, block)?;
        }
        Ok(())
    }

    /// Syncs the file; returns its entry for the manifest.
    pub fn finish(mut self) -> Result<FileEntry, ApiError> {
        self.file
            .sync_all()
            .map_err(|error| write_error(&self.path, &error))?;
        while (self.digests.len() as u64) < self.bytes.div_ceil(chunk_bytes(self.bytes)) {
            self.digest_next_chunk();
        }
        Ok(FileEntry::new(&self.name, self.bytes, self.digests))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Three chunks and a partial one.
    const BLOCKS: u64 = 3 * 16 + 5;

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]
        #[test]
        fn digests_do_not_depend_on_the_order_of_blocks_and_are_freed_for_complete_chunks(
            order in Just((0..BLOCKS).collect::<Vec<_>>()).prop_shuffle(),
            holes in proptest::collection::btree_set(0..BLOCKS, 0..40),
        ) {
            let dir = tempfile::tempdir().unwrap();
            let bytes = BLOCKS * BLOCK_BYTES - 512;
            let data = |index: u64| {
                let fill = if holes.contains(&index) { 0 } else { index as u8 + 1 };
                vec![fill; BLOCK_BYTES.min(bytes - index * BLOCK_BYTES) as usize]
            };
            let blocks: Vec<Digest> = (0..BLOCKS).map(|index| digest(&data(index))).collect();
            let expected: Vec<String> = blocks.chunks(16).map(fold).collect();

            let mut file = SnapshotFile::create(dir.path(), "disk", bytes).unwrap();
            let mut put = vec![false; BLOCKS as usize];
            for index in order {
                file.write_block(index, &data(index)).unwrap();
                put[index as usize] = true;
                let passed = put.iter().take_while(|there| **there).count();
                file.advance_to(passed as u64);
                let kept = put.iter().skip(passed / 16 * 16).filter(|there| **there).count();
                prop_assert!(file.pending_digests.len() <= kept);
            }
            prop_assert_eq!(file.finish().unwrap().digests, expected);
        }
    }
}
