//! Test helpers that create a store in a temporary folder and build disk streams.

use std::fs;
use std::io::{self, Read};
use std::path::PathBuf;

use drover_backup::testing::{self, Outcome, TestVm};
use drover_backup_protocol::stream::{Extent, Frame};
use drover_proto::ApiError;
use drover_proto::v1::worker_request::Work;
use tempfile::TempDir;

pub const BLOCK: usize = 64 << 10;
pub const SEGMENT: usize = 16 << 20;

pub struct Fixture {
    pub folder: TempDir,
    pub vm: TestVm,
}

impl Fixture {
    pub fn new() -> Self {
        let folder = tempfile::tempdir().unwrap();
        let vm = TestVm::in_folder(folder.path()).unwrap();
        Self { folder, vm }
    }

    /// The folder of the first generation.
    pub fn repository(&self) -> PathBuf {
        self.folder.path().join(&self.vm.repository.folder).join("1")
    }

    /// The files below a folder of the first generation, the smallest first.
    pub fn files(&self, kind: &str) -> Vec<PathBuf> {
        let (mut files, mut folders) = (Vec::new(), vec![self.repository().join(kind)]);
        while let Some(folder) = folders.pop() {
            for path in fs::read_dir(folder)
                .into_iter()
                .flatten()
                .map(|entry| entry.unwrap().path())
            {
                if path.is_dir() {
                    folders.push(path);
                } else if path.file_name().unwrap().len() == 64 {
                    files.push(path);
                }
            }
        }
        files.sort_by_cached_key(|path| path.metadata().map_or(0, |file| file.len()));
        files
    }

    pub fn take(&self, stream: impl Read) -> Result<Outcome, ApiError> {
        self.vm
            .run(Work::Backup(self.vm.backup_work("", 1_700_000_000_000)), stream)
    }

    /// Overwrites these blocks of the disk, and backs up only them.
    pub fn increment(&self, disk: &mut [u8], seed: u64, blocks: &[usize]) -> Result<Outcome, ApiError> {
        self.take(&change(disk, seed, blocks)[..])
    }
}

/// Overwrites these blocks of the disk, and returns the stream of the changes.
pub fn change(disk: &mut [u8], seed: u64, blocks: &[usize]) -> Vec<u8> {
    for block in blocks {
        disk[block * BLOCK..][..BLOCK].copy_from_slice(&testing::sample(seed << 32 | *block as u64, BLOCK));
    }
    let frames = blocks
        .iter()
        .map(|block| data(block * BLOCK, &disk[block * BLOCK..][..BLOCK], true));
    testing::stream(disk.len() as u64, Extent::Changes, frames)
}

pub fn data(offset: usize, data: &[u8], marked: bool) -> Frame<'_> {
    let offset = offset as u64;
    Frame::Data { offset, data, marked }
}

/// Flips one bit of a file's ciphertext.
pub fn flip_bit(path: &PathBuf) {
    let mut bytes = fs::read(path).unwrap();
    bytes[40] ^= 1;
    fs::remove_file(path).unwrap();
    fs::write(path, bytes).unwrap();
}

/// A reader of `stream` that calls `action` before the last frame.
pub fn before_end(stream: &[u8], action: impl FnOnce()) -> impl Read {
    struct Pause<F>(Option<F>);
    impl<F: FnOnce()> Read for Pause<F> {
        fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
            if let Some(action) = self.0.take() {
                action();
            }
            Ok(0)
        }
    }
    let (body, end) = stream.split_at(stream.len() - 24);
    body.chain(Pause(Some(action))).chain(end)
}
