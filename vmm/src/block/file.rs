//! A raw file or a block device as a disk: reads, writes, flushes, holes, and the lock.
//!
//! The lock is that of `flock(2)`, exclusive for a writable disk and shared for a read-only one. It is held exactly
//! while the VM may run (see [`crate::run::gate`]): a source releases it at the hand-over, a target acquires it
//! with its first lease, and checks that it is available before it reports that it is ready. It separates two VMMs of
//! one host, and of several hosts if the file system passes locks on. The fencing token, which also keeps out a host
//! that was cut off, is stored each time that the lock is acquired ([`super::fence`]).

use std::fs::{File, Metadata};
use std::io::{self, Seek, SeekFrom};
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use drover_backup_protocol::tracking::Token;
use drover_proto::ApiError;
use drover_proto::space::Space;
use nix::errno::Errno;
use nix::fcntl::{FallocateFlags, fallocate};
use nix::unistd::{Whence, lseek};
use rustix::fs::{FlockOperation, OFlags, fcntl_getfl, fcntl_setfl, flock, fstatfs};
use vmm_sys_util::eventfd::EventFd;

use super::SECTOR;
use super::backend::{Backend, ConnectionStatus, unusable};
use super::direct_io::{self, AlignedFile, BTRFS, EXT4, IoMode, XFS, ZFS};
use super::dirty_limit::DirtyLimit;
use super::fence::Fence;
use super::file_lock::{lock, lock_within};
use super::file_sync::FileSync;
use super::reserve::{self, Reserve};
use super::ring::Ring;
use super::submit::Submitter;
use crate::sandbox;

/// Time limit for a target that only checks the lock: it is shorter because the source waits for it, and needs the
/// lock itself if the migration fails.
const LOCK_CHECK_TIMEOUT: Duration = Duration::from_secs(5);
/// `f_type` (statfs(2)) of local file systems: ext4, XFS, btrfs, ZFS, tmpfs (device nodes, too), overlayfs.
const OWN_FILE_SYSTEMS: [i64; 6] = [EXT4, XFS, BTRFS, ZFS, 0x0102_1994, 0x794c_7630];
/// Zeroes written in one call if the file cannot have holes.
const ZEROES_BYTES: u64 = 1 << 20;

/// A disk's file.
#[derive(Debug)]
pub struct FileDisk {
    path: PathBuf,
    file: Arc<File>,
    /// `None` for a block device.
    file_system: Option<i64>,
    /// Set once the file bypasses the page cache.
    alignment: OnceLock<u64>,
    /// One for each queue whose worker has not started yet.
    rings: Mutex<Vec<Ring>>,
    read_only: bool,
    fence: Option<Fence>,
    file_sync: FileSync,
    /// `None` if it is read-only.
    dirty_limit: Option<DirtyLimit>,
    /// `None` for a block device.
    reserve: Option<Reserve>,
}

impl FileDisk {
    /// Opens `path`. With a fence it can only be acquired with a current token.
    ///
    /// # Errors
    /// `disk_unusable`
    pub fn open(path: &Path, read_only: bool, fence: Option<Fence>) -> Result<Self, ApiError> {
        let fault = |error: io::Error| unusable(path, &error.to_string());
        let file = sandbox::open_file(path, read_only).map_err(fault)?;
        let kind = file.metadata().map_err(fault)?.file_type();
        let is_disk = kind.is_file() || std::os::unix::fs::FileTypeExt::is_block_device(&kind);
        if !is_disk {
            return Err(unusable(path, "is neither a file nor a block device"));
        }
        // The time of the last access costs a twentieth of each small read. Only the file's owner may turn it off.
        let _ = fcntl_getfl(&file).and_then(|flags| fcntl_setfl(&file, flags | OFlags::NOATIME));
        Ok(Self {
            path: path.to_owned(),
            file_system: kind
                .is_file()
                .then(|| fstatfs(&file).map_or(0, |stat| stat.f_type)),
            file: Arc::new(file),
            alignment: OnceLock::new(),
            rings: Mutex::default(),
            read_only,
            fence,
            file_sync: FileSync::default(),
            dirty_limit: (!read_only).then(DirtyLimit::new),
            reserve: kind.is_file().then(Reserve::new),
        })
    }

    /// The flag is set on the descriptor that has the lock, so that no I/O of this disk uses the page cache any more.
    fn use_rings(&self, mode: IoMode, queues: usize) -> Result<(), &'static str> {
        let alignment = direct_io::alignment(&self.file, self.file_system, mode)?;
        if alignment > SECTOR && !self.bytes().is_ok_and(|bytes| bytes.is_multiple_of(alignment)) {
            return Err("threads (the size is not a multiple of the storage's blocks)");
        }
        let rings = (0..queues).map(|_| Ring::new(self.file.clone()));
        let rings = rings.collect::<Result<_, _>>()?;
        let direct = |flags| fcntl_setfl(&self.file, (flags - OFlags::NONBLOCK) | OFlags::DIRECT);
        fcntl_getfl(&self.file)
            .and_then(direct)
            .map_err(|_| direct_io::UNSUPPORTED)?;
        self.alignment.get_or_init(|| alignment);
        *self.rings.lock().expect("no holder of this lock panics") = rings;
        Ok(())
    }

    fn is_direct(&self) -> bool {
        self.alignment.get().is_some()
    }

    fn aligned(&self) -> AlignedFile<'_> {
        AlignedFile {
            file: &self.file,
            alignment: self.alignment(),
        }
    }

    fn lock_operation(&self) -> FlockOperation {
        if self.read_only {
            FlockOperation::NonBlockingLockShared
        } else {
            FlockOperation::NonBlockingLockExclusive
        }
    }

    fn sync_fence(&self) -> io::Result<()> {
        self.fence.as_ref().map_or(Ok(()), Fence::sync)
    }

    /// Whether it is on a local file system: its locks are kept by this kernel, and end with their processes; space is
    /// reserved when the page cache takes a write.
    fn has_local_locks(&self) -> bool {
        fstatfs(&self.file).is_ok_and(|stat| OWN_FILE_SYSTEMS.contains(&stat.f_type))
    }

    fn check_reserve(&self, at: u64, len: u64) -> io::Result<()> {
        (self.reserve.as_ref()).map_or(Ok(()), |reserve| reserve.admit(&self.file, at, len))
    }

    fn allocate(&self, mode: FallocateFlags, at: u64, len: u64) -> io::Result<bool> {
        let signed = |value: u64| i64::try_from(value).map_err(io::Error::other);
        match fallocate(
            &self.file,
            mode | FallocateFlags::FALLOC_FL_KEEP_SIZE,
            signed(at)?,
            signed(len)?,
        ) {
            Ok(()) => Ok(true),
            // `EINVAL`: the range has a part of a block device's sector.
            Err(Errno::EOPNOTSUPP | Errno::ENOSYS | Errno::ENODEV | Errno::EINVAL) => Ok(false),
            Err(error) => Err(error.into()),
        }
    }
}

impl Backend for FileDisk {
    fn bytes(&self) -> io::Result<u64> {
        // Also works for a block device. The file's own position is not used otherwise.
        (&*self.file).seek(SeekFrom::End(0))
    }

    fn hole_length(&self, at: u64) -> u64 {
        let Ok(from) = i64::try_from(at) else { return 0 };
        // OpenZFS before 2.1.14 and 2.2.2 reports false holes in a file that is being written (CVE-2023-49298).
        if self.file_system == Some(ZFS) {
            return 0;
        }
        // The file's own position is not used otherwise.
        match lseek(&self.file, from, Whence::SeekData) {
            Ok(data) => u64::try_from(data - from).unwrap_or(0),
            Err(Errno::ENXIO) => u64::MAX - at,
            Err(_) => 0,
        }
    }

    fn data_bytes(&self) -> Option<u64> {
        let metadata = self.file.metadata().ok().filter(Metadata::is_file)?;
        Some(metadata.blocks().saturating_mul(SECTOR))
    }

    fn space(&self) -> Option<Space> {
        self.reserve.as_ref().and_then(|_| Space::of_file(&self.file))
    }

    fn file(&self, for_writing: bool) -> io::Result<Option<&File>> {
        if for_writing {
            self.sync_fence()?;
        }
        Ok(Some(&self.file))
    }

    fn choose_io_path(&self, mode: IoMode, queues: usize) -> &'static str {
        self.use_rings(mode, queues).err().unwrap_or("io_uring")
    }

    fn submitter(&self) -> Option<Box<dyn Submitter>> {
        Some(Box::new(
            self.rings.lock().expect("no holder of this lock panics").pop()?,
        ))
    }

    fn alignment(&self) -> u64 {
        self.alignment.get().copied().unwrap_or(1)
    }

    fn admits_write_now(&self, at: u64, len: u64) -> bool {
        self.fence.as_ref().is_none_or(Fence::is_synced)
            && (self.reserve.as_ref()).is_none_or(|reserve| reserve.admits_now(at, len))
    }

    fn read_at(&self, out: &mut [u8], at: u64) -> io::Result<()> {
        self.aligned().read_at(out, at)
    }

    fn write_at(&self, data: &[u8], at: u64) -> io::Result<()> {
        self.sync_fence()?;
        self.aligned().write_at(data, at)
    }

    fn try_before_write(&self, at: u64, len: u64) -> io::Result<bool> {
        self.check_reserve(at, len)?;
        let limit = self.dirty_limit.as_ref().filter(|_| !self.is_direct());
        Ok(self.fence.as_ref().is_none_or(Fence::is_synced)
            && limit.is_none_or(|limit| limit.try_count(at, len)))
    }

    fn before_write(&self, at: u64, len: u64) -> io::Result<()> {
        self.check_reserve(at, len)?;
        let sync = || self.file_sync.sync(&self.file);
        let limit = self.dirty_limit.as_ref().filter(|_| !self.is_direct());
        limit.map_or(Ok(()), |limit| limit.before_write(at, len, sync))
    }

    fn flush(&self) -> io::Result<()> {
        let sync = || self.file_sync.sync(&self.file);
        (self.dirty_limit.as_ref()).map_or_else(sync, |limit| limit.sync_by(sync))
    }

    fn check_synced(&self) -> io::Result<()> {
        self.file_sync.check_synced()
    }

    fn set_changed_event(&self, changed_event: EventFd) {
        self.file_sync.set_changed_event(changed_event);
    }

    fn connection_status(&self) -> ConnectionStatus {
        let error = |failure| {
            format!(
                "could not be synced ({failure}): earlier writes may be lost, and every flush fails until \
                 the VM is started again"
            )
        };
        ConnectionStatus {
            fd_request: 0,
            error: self.file_sync.failure().map(error).unwrap_or_default(),
        }
    }

    fn can_repeat_after(&self, error: &io::Error) -> bool {
        if reserve::is_refusal(error) || self.is_direct() || self.has_local_locks() {
            return true;
        }
        // A network file system may report by this that it has lost what was written earlier, and only once.
        self.file_sync.fail(error);
        false
    }

    fn discard(&self, at: u64, len: u64) -> io::Result<()> {
        self.sync_fence()?;
        self.allocate(FallocateFlags::FALLOC_FL_PUNCH_HOLE, at, len)
            .map(drop)
    }

    fn write_zeroes(&self, at: u64, len: u64, may_unmap: bool) -> io::Result<()> {
        self.sync_fence()?;
        if may_unmap && self.allocate(FallocateFlags::FALLOC_FL_PUNCH_HOLE, at, len)? {
            return Ok(());
        }
        self.check_reserve(at, len)?;
        if self.allocate(FallocateFlags::FALLOC_FL_ZERO_RANGE, at, len)? {
            return Ok(());
        }
        let (zeroes, mut done) = (vec![0; len.min(ZEROES_BYTES) as usize], 0);
        while done < len {
            let now = (len - done).min(ZEROES_BYTES) as usize;
            self.before_write(at + done, now as u64)?;
            self.aligned().write_at(&zeroes[..now], at + done)?;
            done += now as u64;
        }
        Ok(())
    }

    fn check_available(&self) -> Result<(), ApiError> {
        // On shared file systems the lock of a host that fails at this moment would persist, and keep the source from
        // its disk.
        if self.has_local_locks() {
            lock_within(&self.file, self.lock_operation(), &self.path, LOCK_CHECK_TIMEOUT)?;
            self.release();
        }
        self.fence.as_ref().map_or(Ok(()), Fence::check_available)
    }

    fn acquire(&self) -> Result<(), ApiError> {
        lock(&self.file, self.lock_operation(), &self.path)?;
        let acquired = self.fence.as_ref().map_or(Ok(()), Fence::acquire);
        if acquired.is_err() {
            self.release();
        }
        acquired
    }

    fn own_token(&self) -> Option<Token> {
        self.fence.as_ref().map(Fence::own_token)
    }

    fn replaced_token(&self) -> Option<Token> {
        self.fence.as_ref()?.replaced_token()
    }

    fn lost_with(&self, error: &io::Error) -> Option<ApiError> {
        if error.raw_os_error() != Some(libc::EIO) || self.has_local_locks() {
            return None;
        }
        // Once a server has dropped the lock, its client answers with EIO (fcntl(2), "Lost locks"), and discards writes
        // that the guest was told are done. So the run cannot continue, even if the lock could be acquired again. Nor may
        // it be released here to find that out: the client would then send the requests in progress, over the next run's.
        let what = "has failed on its shared storage, which may have dropped this host's lock: what was not flushed may be lost. Check the storage, and start the VM again";
        Some(unusable(&self.path, what))
    }

    fn release(&self) {
        if let Err(error) = flock(self.file.as_fd(), FlockOperation::Unlock) {
            tracing::error!(%error, path = %self.path.display(), "cannot release the lock of a disk");
        }
    }
}
