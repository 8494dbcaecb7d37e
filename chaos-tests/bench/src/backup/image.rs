//! The content of a disk, the guest's writes to it, and the check of a restored copy.
//!
//! The content is computed, so a copy is compared with what the disk must have held, also after later writes. At first each
//! page has 2 KiB of random data and 2 KiB of filler. The random halves come from a pool that is much larger than a blob of
//! either side, and begin with the page's number, so that nothing can be deduplicated.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Write;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::LazyLock;

use anyhow::{Context, Result, ensure};
use drover_backup_protocol::stream::{DiskHeader, Extent, Frame};
use drover_probe::PAGE_SIZE;
use drover_probe::page::Page;
use drover_probe::pattern::Random;
use drover_probe::scatter::Scatter;
use drover_proto::v1::WriteConsoleRequest;
use nix::errno::Errno;
use nix::unistd::{Whence, lseek};

use crate::beside::mover::NAME;
use crate::beside::ours::Ours;
use crate::beside::{GuestSetup, Vm};
use crate::guest::GuestLog;
use crate::{BOOT_TIMEOUT, interrupt};

/// The file name of every disk.
pub const FILE: &str = "disk.raw";

const PAGE_BYTES: usize = PAGE_SIZE as usize;
const RANDOM_BYTES: usize = PAGE_BYTES / 2;
/// Not zero: restic cuts a chunk at any 64 zeros. With those in every page, its chunks would have a fixed size, and one shifted
/// cut would make it store the rest of the disk again.
const FILLER: u8 = 0x5a;
const POOL_BYTES: usize = 32 << 20;
/// Files are written and compared in pieces of this size.
const PIECE_BYTES: u64 = 64 << 10;
/// More writes a second than the guest can make.
const FULL_SPEED: u64 = 1_000_000;
/// Bounds the space that a guest takes if it keeps writing.
const WRITES_MAX: u64 = 200_000;

static POOL: LazyLock<Vec<u8>> = LazyLock::new(|| {
    let (mut pool, mut random) = (vec![0; POOL_BYTES], Random::new(1));
    for word in pool.chunks_exact_mut(8) {
        word.copy_from_slice(&random.number().to_le_bytes());
    }
    pool
});

/// What a disk holds.
#[derive(Clone)]
pub struct Image {
    bytes: u64,
    /// The disk began with this much data, and with a hole after that.
    filled_bytes: u64,
    /// The last command that has written each page.
    written: BTreeMap<u64, Scatter>,
}

impl Image {
    /// Creates or replaces the file `path`. Both sizes are multiples of 64 KiB.
    pub fn create(path: &Path, bytes: u64, filled_bytes: u64) -> Result<Self> {
        let image = Self {
            bytes,
            filled_bytes,
            written: BTreeMap::new(),
        };
        let file = File::create(path).with_context(|| format!("making {}", path.display()))?;
        file.set_len(bytes).context("setting a disk's size")?;
        for at in (0..filled_bytes).step_by(PIECE_BYTES as usize) {
            file.write_all_at(&image.piece(at), at)
                .context("filling a disk")?;
            interrupt::check()?;
        }
        Ok(image)
    }

    /// A disk that is full of data, and has no file. Its size is a multiple of 64 KiB.
    pub fn filled(bytes: u64) -> Self {
        Self {
            bytes,
            filled_bytes: bytes,
            written: BTreeMap::new(),
        }
    }

    /// Writes the whole disk to a disk stream.
    pub fn send(&self, slot: u32, stream: &mut impl Write) -> Result<()> {
        let header = DiskHeader {
            slot,
            size_bytes: self.bytes,
            extent: Extent::Whole,
            full_read: String::new(),
        };
        Frame::Disk(header).write_to(stream)?;
        for offset in (0..self.bytes).step_by(PIECE_BYTES as usize) {
            let (data, marked) = (&self.piece(offset), false);
            Frame::Data { offset, data, marked }.write_to(stream)?;
        }
        Ok(())
    }

    fn apply(&mut self, command: Scatter) {
        let pages = self.bytes / PAGE_SIZE;
        let writes = (0..command.count).map(|index| (command.block(index, pages), command));
        self.written.extend(writes);
    }

    /// The content of the piece at byte `at`.
    fn piece(&self, at: u64) -> Vec<u8> {
        let mut piece = vec![0; PIECE_BYTES as usize];
        let pages = at / PAGE_SIZE..(at + PIECE_BYTES) / PAGE_SIZE;
        if at < self.filled_bytes {
            for (page, content) in pages.clone().zip(piece.chunks_exact_mut(PAGE_BYTES)) {
                let start = page as usize * RANDOM_BYTES % POOL_BYTES;
                content[..RANDOM_BYTES].copy_from_slice(&POOL[start..start + RANDOM_BYTES]);
                content[RANDOM_BYTES..].fill(FILLER);
                content[..8].copy_from_slice(&page.to_le_bytes());
            }
        }
        for (&page, &command) in self.written.range(pages) {
            let start = (page * PAGE_SIZE - at) as usize;
            piece[start..start + PAGE_BYTES].copy_from_slice(&written_page(command, page));
        }
        piece
    }

    /// Fails unless the file `path` has exactly this content. Only ranges that are holes on both sides are not read.
    pub fn check(&self, path: &Path) -> Result<()> {
        let file = File::open(path).with_context(|| format!("opening {}", path.display()))?;
        let bytes = file.metadata()?.len();
        ensure!(
            bytes == self.bytes,
            "the restored disk has {bytes} bytes instead of {}",
            self.bytes
        );
        let (mut found, mut from) = (vec![0; PIECE_BYTES as usize], 0);
        while let Some(data) = self.next_data(&file, from)? {
            let at = data - data % PIECE_BYTES;
            file.read_exact_at(&mut found, at)
                .context("reading a restored disk")?;
            ensure!(
                found == self.piece(at),
                "the restored disk differs in the 64 KiB at byte {at}"
            );
            interrupt::check()?;
            from = at + PIECE_BYTES;
        }
        Ok(())
    }

    /// The first byte from `from` on at which this image or `file` has data.
    fn next_data(&self, file: &File, from: u64) -> Result<Option<u64>> {
        if from < self.filled_bytes {
            return Ok(Some(from));
        }
        let expected = self
            .written
            .range(from / PAGE_SIZE..)
            .next()
            .map(|(page, _)| page * PAGE_SIZE);
        let found = match lseek(file, i64::try_from(from)?, Whence::SeekData) {
            Err(Errno::ENXIO) => None,
            other => Some(u64::try_from(other?)?),
        };
        Ok(expected.into_iter().chain(found).min())
    }
}

/// The bytes that `command` writes to `page`.
pub fn written_page(command: Scatter, page: u64) -> Vec<u8> {
    let (mut words, mut bytes) = (Page::zero(), Vec::with_capacity(PAGE_BYTES));
    command.fill(page, &mut words);
    for word in &words.0 {
        bytes.extend_from_slice(&word.to_le_bytes());
    }
    bytes
}

/// A guest that is idle until it is told to write to `disk`.
pub fn guest(disk: &Path) -> GuestSetup {
    GuestSetup {
        memory_mib: 64,
        parameters: "own=64K hot=4K rate=0 hz=100 disk=scatter".to_owned(),
        disk: Some(disk.to_owned()),
        tap: None,
    }
}

/// A VM with that [`guest`], in its first epoch.
pub struct Writer {
    /// Its VMM.
    pub vm: Ours,
    log: GuestLog,
}

impl Writer {
    /// Waits until the guest takes commands.
    pub fn new(mut vm: Ours) -> Result<Self> {
        let mut log = GuestLog::default();
        log.await_some(vm.console(), "the guest's start", BOOT_TIMEOUT, |log| log.up)?;
        Ok(Self { vm, log })
    }

    /// Lets the guest write `count` random pages, and enters them in `image`.
    pub fn scatter(&mut self, image: &mut Image, count: u64) -> Result<Scatter> {
        let command = self.begin(count, FULL_SPEED)?;
        image.apply(command);
        let is_done = |log: &GuestLog| log.scattered == command.seed;
        self.log
            .await_some(self.vm.console(), "the guest's writes", BOOT_TIMEOUT, is_done)?;
        Ok(command)
    }

    /// Lets the guest write `rate` random pages a second from now on.
    pub fn keep_writing(mut self, rate: u64) -> Result<Ours> {
        self.begin(WRITES_MAX, rate)?;
        // The guest has read the command by then.
        self.log.await_reports(self.vm.console(), 1)?;
        Ok(self.vm)
    }

    /// The seed of a command is its number, from 1.
    fn begin(&mut self, count: u64, rate: u64) -> Result<Scatter> {
        let seed = self.log.scattered + 1;
        let command = Scatter { count, seed, rate };
        let request = WriteConsoleRequest {
            vm: NAME.to_owned(),
            epoch: 1,
            data: format!("{command}\n").into_bytes(),
            write_id: 0,
        };
        self.vm.call(async |vmm| vmm.write_console(request).await)?;
        Ok(command)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn check_finds_lost_writes_changed_bytes_and_data_in_holes() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join(FILE);
        let mut image = Image::create(&path, 1 << 30, 2 * PIECE_BYTES).unwrap();
        image.check(&path).unwrap();

        let command = Scatter {
            count: 1,
            seed: 1,
            rate: 1,
        };
        image.apply(command);
        image.check(&path).unwrap_err();
        let page = command.block(0, (1 << 30) / PAGE_SIZE);
        let file = File::options().write(true).open(&path).unwrap();
        file.write_all_at(&written_page(command, page), page * PAGE_SIZE)
            .unwrap();
        image.check(&path).unwrap();

        for (at, byte) in [(PAGE_SIZE - 1, FILLER), ((1 << 30) - 1, 0)] {
            file.write_all_at(&[1], at).unwrap();
            image.check(&path).unwrap_err();
            file.write_all_at(&[byte], at).unwrap();
            image.check(&path).unwrap();
        }
    }
}
