//! Fencing of a disk: a fencing token stored beside it, on the same storage, keeps out a VMM with a lower one. For an
//! NBD export it is stored inside the export ([`super::nbd`]).
//!
//! The lock ([`super::disk`]) tells who has the disk now, among the hosts between which the file system passes locks
//! on. It does not keep out a host that was cut off and whose VM was started elsewhere, once that other VM is paused
//! for a moment. The token does: the highest one that ever acquired the disk is stored, and a VMM with a lower one is
//! refused, whatever its agent says.
//!
//! It is written before the VM runs, and synced before the first change of the disk: only that waits for the storage,
//! so a hand-over does not.
//!
//! A token consists of the writer generation, which the controllers count in their log for all placements that can
//! write to the volume (`Volume.writers`), and the run's epoch, which rises with each hand-over. Both only rise, so
//! tokens are in the order of the log.
//!
//! ```text
//!   0        8        16       24               40
//!   ┌────────┬────────┬────────┬────────────────┐
//!   │DROVERWR│ writers│  epoch │ blake3, first  │   little-endian; an empty file: no token yet
//!   └────────┴────────┴────────┴────────────────┘
//! ```

use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

use drover_backup_protocol::tracking::Token;
use drover_proto::{ApiError, Code};
use rustix::fs::{FlockOperation, flock};

use super::backend::unusable;
use super::file_lock::lock;
use super::file_sync::FileSync;
use crate::sandbox;

const MAGIC: &[u8; 8] = b"DROVERWR";
const RECORD: usize = FencingToken::RECORD_BYTES;
const DIGESTED: usize = 24;

/// A fencing token: a VMM may only write with the highest one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct FencingToken {
    /// The writer generation: counts the placements that may write to the volume.
    pub writers: u64,
    /// The run's epoch.
    pub epoch: u64,
}

/// Storage for a fencing token.
pub trait FenceStore {
    /// Reads the stored token; empty if no VMM had the disk yet.
    ///
    /// # Errors
    /// The storage's.
    fn load(&self) -> io::Result<Vec<u8>>;
    /// Writes the token, without syncing it.
    ///
    /// # Errors
    /// The storage's.
    fn store(&self, record: &[u8]) -> io::Result<()>;
}

/// Why a token was refused.
#[derive(Debug)]
pub enum FenceError {
    /// The stored token cannot be read or written, or is malformed.
    Io(io::Error),
    /// The disk was acquired with a higher token.
    Superseded {
        /// The stored token.
        last: FencingToken,
        /// This run's token.
        own: FencingToken,
    },
}

impl From<io::Error> for FenceError {
    fn from(error: io::Error) -> Self {
        Self::Io(error)
    }
}

/// The error for a token lower than the stored one, `last`; `name` is the disk or the token's file.
pub(super) fn superseded(name: &str, last: FencingToken, own: FencingToken) -> ApiError {
    let FencingToken { writers, epoch } = own;
    let message = format!(
        "{name}: a later run has taken the disk (placement {}, epoch {}; this is placement {writers}, epoch {epoch})",
        last.writers, last.epoch
    );
    ApiError::new(Code::StaleEpoch, message).field("disks")
}

impl FencingToken {
    /// Length of an encoded token.
    pub const RECORD_BYTES: usize = 40;

    /// Decodes a stored token.
    ///
    /// # Errors
    /// `InvalidData`: it is malformed.
    pub fn from_record(record: &[u8]) -> io::Result<Option<Self>> {
        let token = Self::decode(record);
        if !record.is_empty() && token.is_none() {
            let what = format!("has an invalid fencing token of {} bytes", record.len());
            return Err(io::Error::new(io::ErrorKind::InvalidData, what));
        }
        Ok(token)
    }

    /// Stores this token, unless a higher one is stored. Returns whether it was written. `was_synced`: it had been
    /// synced before, so it must still be there.
    ///
    /// # Errors
    /// See [`FenceError`].
    pub fn claim(self, record: &dyn FenceStore, was_synced: bool) -> Result<bool, FenceError> {
        let last = Self::from_record(&record.load()?)?;
        if let Some(last) = last.filter(|last| *last > self) {
            return Err(FenceError::Superseded { last, own: self });
        }
        if last == Some(self) {
            return Ok(false);
        }
        if was_synced {
            let what =
                "was replaced or rolled back: its fencing token is older than the one that this VM wrote";
            return Err(io::Error::new(io::ErrorKind::InvalidData, what).into());
        }
        record.store(&self.encode())?;
        Ok(true)
    }

    /// The token as a record of changed blocks names it.
    pub(super) fn numbers(self) -> Token {
        (self.writers, self.epoch)
    }

    fn encode(self) -> [u8; RECORD] {
        let mut record = [0; RECORD];
        record[..8].copy_from_slice(MAGIC);
        record[8..16].copy_from_slice(&self.writers.to_le_bytes());
        record[16..DIGESTED].copy_from_slice(&self.epoch.to_le_bytes());
        let digest = blake3::hash(&record[..DIGESTED]);
        record[DIGESTED..].copy_from_slice(&digest.as_bytes()[..RECORD - DIGESTED]);
        record
    }

    /// `None`: the bytes are no valid token.
    fn decode(record: &[u8]) -> Option<Self> {
        let number = |at: usize| {
            let bytes = record.get(at..at + 8)?;
            Some(u64::from_le_bytes(bytes.try_into().ok()?))
        };
        let token = Self {
            writers: number(8)?,
            epoch: number(16)?,
        };
        (token.encode() == record).then_some(token)
    }
}

/// The token's file beside a disk, and this run's token.
#[derive(Debug)]
pub struct Fence {
    path: PathBuf,
    file: File,
    token: FencingToken,
    /// The token was written, but possibly not synced yet.
    unsynced: AtomicBool,
    file_sync: FileSync,
    /// The token that was stored before the first claim.
    replaced: OnceLock<Token>,
}

impl Fence {
    /// Opens the token's file, which must exist, but may be empty.
    pub fn open(path: &Path, token: FencingToken) -> Result<Self, ApiError> {
        let file = sandbox::open_file(path, false);
        let file = file.map_err(|error| unusable(path, &error.to_string()))?;
        Ok(Self {
            path: path.to_owned(),
            file,
            token,
            unsynced: AtomicBool::new(false),
            file_sync: FileSync::default(),
            replaced: OnceLock::new(),
        })
    }

    /// This run's token.
    pub(super) fn own_token(&self) -> Token {
        self.token.numbers()
    }

    /// The token that was stored when this run first acquired the disk, or zeros.
    pub(super) fn replaced_token(&self) -> Option<Token> {
        self.replaced.get().copied()
    }

    /// Called before the disk changes: on return the token is synced.
    pub fn sync(&self) -> io::Result<()> {
        if self.unsynced.load(Ordering::SeqCst) {
            self.file_sync.sync(&self.file)?;
            self.unsynced.store(false, Ordering::SeqCst);
        }
        Ok(())
    }

    /// Whether [`Self::sync`] has nothing to do.
    pub(super) fn is_synced(&self) -> bool {
        !self.unsynced.load(Ordering::SeqCst)
    }

    /// Whether the disk could be acquired now.
    ///
    /// # Errors
    /// Those of [`Self::acquire`].
    pub fn check_available(&self) -> Result<(), ApiError> {
        let last = self.load().and_then(|record| FencingToken::from_record(&record));
        match last.map_err(|error| unusable(&self.path, &error.to_string()))? {
            Some(last) if last > self.token => {
                Err(superseded(&self.path.display().to_string(), last, self.token))
            }
            _ => Ok(()),
        }
    }

    /// Stores the token: from now on lower ones are refused.
    ///
    /// # Errors
    /// `stale_epoch`: a higher one is stored. `disk_unusable`: the token cannot be read or written.
    pub fn acquire(&self) -> Result<(), ApiError> {
        // The lock of the token's file, not of the disk: after a restore the volume's content is in another file.
        lock(&self.file, FlockOperation::NonBlockingLockExclusive, &self.path)?;
        let claim = || -> Result<bool, FenceError> {
            if self.replaced.get().is_some() {
                return self.token.claim(self, false);
            }
            let last = FencingToken::from_record(&self.load()?)?;
            let written = self.token.claim(self, false)?;
            self.replaced
                .get_or_init(|| last.map(FencingToken::numbers).unwrap_or_default());
            Ok(written)
        };
        let claimed = claim();
        if let Err(error) = flock(self.file.as_fd(), FlockOperation::Unlock) {
            tracing::error!(%error, path = %self.path.display(), "cannot release the lock of a fencing token");
        }
        match claimed {
            Ok(written) => {
                self.unsynced.fetch_or(written, Ordering::SeqCst);
                Ok(())
            }
            Err(FenceError::Io(error)) => Err(unusable(&self.path, &error.to_string())),
            Err(FenceError::Superseded { last, own }) => {
                Err(superseded(&self.path.display().to_string(), last, own))
            }
        }
    }
}

impl FenceStore for Fence {
    fn load(&self) -> io::Result<Vec<u8>> {
        let mut record = [0; RECORD + 1];
        let mut read = 0;
        while read < record.len() {
            match self.file.read_at(&mut record[read..], read as u64)? {
                0 => break,
                more => read += more,
            }
        }
        Ok(record[..read].to_vec())
    }

    fn store(&self, record: &[u8]) -> io::Result<()> {
        self.file.write_all_at(record, 0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn token(writers: u64, epoch: u64) -> FencingToken {
        FencingToken { writers, epoch }
    }

    fn record(dir: &tempfile::TempDir) -> PathBuf {
        let path = dir.path().join("writer");
        File::create(&path).unwrap();
        path
    }

    fn acquire(path: &Path, token: FencingToken) -> Result<(), ApiError> {
        Fence::open(path, token).unwrap().acquire()
    }

    #[test]
    fn tokens_only_rise() {
        let dir = tempfile::tempdir().unwrap();
        let path = record(&dir);
        let early = Fence::open(&path, token(1, 7)).unwrap();
        early.acquire().unwrap();
        early.acquire().unwrap();
        early.sync().unwrap();
        // A hand-over, another start, and another VM with its own epochs.
        for later in [token(1, 8), token(2, 9), token(3, 1)] {
            acquire(&path, later).unwrap();
            let fault = early.acquire().unwrap_err();
            assert_eq!((fault.code, fault.field.as_str()), (Code::StaleEpoch, "disks"));
            assert!(fault.message.contains("placement 1, epoch 7"), "{fault}");
        }
        assert_eq!(acquire(&path, token(2, 9)).unwrap_err().code, Code::StaleEpoch);
        acquire(&path, token(3, 1)).unwrap();
    }

    #[test]
    fn an_invalid_token_file_is_refused_and_not_changed() {
        let dir = tempfile::tempdir().unwrap();
        let path = record(&dir);
        let whole = token(4, 4).encode();
        let mut flipped = whole;
        flipped[9] ^= 1;
        for bad in [
            &whole[..39],
            &flipped,
            &[&whole[..], b"x"].concat(),
            b"somebody's",
        ] {
            std::fs::write(&path, bad).unwrap();
            let fault = acquire(&path, token(9, 9)).unwrap_err();
            assert_eq!(fault.code, Code::DiskUnusable, "{fault}");
            assert_eq!(std::fs::read(&path).unwrap(), bad);
        }
        std::fs::write(&path, whole).unwrap();
        acquire(&path, token(9, 9)).unwrap();
    }
}
