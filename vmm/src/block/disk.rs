//! A disk with any backend: a file or a block device ([`super::file`]), or an export of an NBD server
//! ([`super::nbd`]).
//!
//! Several threads may use it at the same time. It is acquired exactly while the VM may run (see
//! [`crate::run::gate`]); the backend decides what that takes.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Instant;

use drover_backup_protocol::tracking::{BackupInstant, ChangedBlocks};
use drover_migration::disks::{Mirror, SourceDisk, TargetDisk};
use drover_proto::ApiError;
use drover_proto::space::Space;
use vmm_sys_util::eventfd::EventFd;

use super::SECTOR;
use super::backend::{Backend, ConnectionStatus, LostHandler, unusable};
use super::block_locks::{BlockLocks, LockedBlocks};
use super::direct_io::IoMode;
use super::file::FileDisk;
use super::held_requests::{HeldRequests, is_out_of_space};
use super::nbd::NbdDisk;
use super::pause_notice::PauseNotice;
use super::request_error::{LeaseEnded, RequestError};
use super::submit::Submitter;
use super::tracker::{TrackedDisk, Tracker};
use super::unflushed_limit::UnflushedLimit;
use crate::run::gate::{IoPermit, LeasedResource};
use crate::sys::time::boottime_ns;

/// Notified before a disk changes.
pub trait ChangeObserver: Send + Sync {
    /// `len` bytes at offset `at` are about to change: they do when this returns, even if it failed.
    fn before_change(&self, at: u64, len: u64);
}

#[derive(Default)]
struct ObserverSlot(Mutex<Option<Arc<dyn ChangeObserver>>>);

impl std::fmt::Debug for ObserverSlot {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Guarded")
    }
}

#[derive(Default)]
struct LostHandlerSlot(OnceLock<LostHandler>);

impl std::fmt::Debug for LostHandlerSlot {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Losing")
    }
}

/// A disk.
#[derive(Debug)]
pub struct Disk {
    path: PathBuf,
    backend: Box<dyn Backend>,
    sectors: AtomicU64,
    read_only: bool,
    serial: String,
    observer: ObserverSlot,
    /// While it moves: its mirror and its slot.
    mirror: Mutex<Option<(Arc<Mirror>, u32)>>,
    lost_handler: LostHandlerSlot,
    unflushed_limit: UnflushedLimit,
    held_requests: HeldRequests,
    tracker: Tracker,
    block_locks: BlockLocks,
    io_path: OnceLock<&'static str>,
    /// No change begins after this time of `CLOCK_BOOTTIME`. A disk that is only filled has no lease.
    deadline_ns: AtomicU64,
    pub(crate) pause_notice: PauseNotice,
}

/// A write that a submitter has.
#[must_use]
pub(crate) struct WriteInFlight<'a> {
    disk: &'a Disk,
    at: u64,
    len: u64,
    blocks: LockedBlocks<'a>,
}

impl WriteInFlight<'_> {
    /// The write has ended, even if it has failed.
    pub(crate) fn end(self) {
        drop(self.blocks);
        // The disk may have begun to move since the write started.
        self.disk.after_change(self.at, self.len);
    }
}

impl Disk {
    /// Opens the file or block device `path`, whose size must be whole sectors.
    pub fn open(path: &Path, read_only: bool, serial: &str) -> Result<Self, ApiError> {
        Self::on_file(FileDisk::open(path, read_only, None)?, path, read_only, serial)
    }

    /// A disk on a file, whose size must be whole sectors.
    pub fn on_file(file: FileDisk, path: &Path, read_only: bool, serial: &str) -> Result<Self, ApiError> {
        let disk = Self::on(Box::new(file), path, read_only, serial);
        disk.read_size()?;
        Ok(disk)
    }

    /// A disk on an NBD export, which `path` names. [Probe](Self::probe) it before it is used.
    pub fn on_nbd(export: NbdDisk, path: &Path, read_only: bool, serial: &str) -> Self {
        Self::on(Box::new(export), path, read_only, serial)
    }

    fn on(backend: Box<dyn Backend>, path: &Path, read_only: bool, serial: &str) -> Self {
        Self {
            path: path.to_owned(),
            backend,
            sectors: AtomicU64::new(0),
            read_only,
            serial: serial.to_owned(),
            observer: ObserverSlot::default(),
            mirror: Mutex::default(),
            lost_handler: LostHandlerSlot::default(),
            unflushed_limit: UnflushedLimit::default(),
            held_requests: HeldRequests::default(),
            tracker: Tracker::default(),
            block_locks: BlockLocks::default(),
            io_path: OnceLock::new(),
            deadline_ns: AtomicU64::new(u64::MAX),
            pause_notice: PauseNotice::default(),
        }
    }

    fn read_size(&self) -> Result<(), ApiError> {
        let bytes = self.backend_bytes()?;
        if bytes == 0 || !bytes.is_multiple_of(SECTOR) {
            let what = format!("has {bytes} bytes, must have whole sectors of {SECTOR} bytes");
            return Err(unusable(&self.path, &what));
        }
        self.sectors.store(bytes / SECTOR, Ordering::SeqCst);
        Ok(())
    }

    /// Reads its properties, if opening it did not. The response may come from another host, so a VMM calls this
    /// inside its sandbox.
    ///
    /// # Errors
    /// `disk_unusable`: it does not match its configuration.
    pub fn probe(&self) -> Result<(), ApiError> {
        if self.sectors() > 0 {
            return Ok(());
        }
        self.backend.probe()?;
        self.read_size()
    }

    /// Lets a file bypass the page cache, with a ring for each of `queues`, if `mode` and the host allow that. Only the first
    /// call counts. No request may be in progress.
    pub fn choose_io_path(&self, mode: IoMode, queues: usize) {
        self.io_path
            .get_or_init(|| self.backend.choose_io_path(mode, queues));
    }

    /// [`Self::choose_io_path`] for a disk without a device.
    pub fn use_direct_io(&self) {
        self.choose_io_path(IoMode::configured(), 0);
    }

    /// How the guest's requests reach the storage: `io_uring`, `nbd`, or `threads` with the reason.
    pub fn io_path(&self) -> &'static str {
        self.io_path.get().copied().unwrap_or("threads")
    }

    /// The submitter of one queue, if its I/O path has one.
    pub(crate) fn submitter(&self) -> Option<Box<dyn Submitter>> {
        self.backend.submitter()
    }

    /// The alignment that submitters and direct users of its file must keep.
    pub(crate) fn alignment(&self) -> u64 {
        self.backend.alignment()
    }

    /// Whether the VM is about to be paused, which waits for the requests in flight.
    pub(crate) fn is_pause_near(&self) -> bool {
        self.pause_notice.is_given() || self.unflushed_limit.is_enabled()
    }

    /// Begins a submitter's write. `None`: it might have to wait, so a thread has to do it.
    pub(crate) fn try_begin_write(&self, at: u64, len: u64) -> Option<WriteInFlight<'_>> {
        let may_wait = self.held_requests.is_frozen()
            || self.unflushed_limit.is_enabled()
            || self.observer().is_some()
            || self.mirror().is_some();
        if may_wait || self.read_only || !self.backend.admits_write_now(at, len) {
            return None;
        }
        let blocks = self.block_locks.lock(at..at + len, self.alignment(), false)?;
        self.tracker.mark(at, len);
        Some(WriteInFlight {
            disk: self,
            at,
            len,
            blocks,
        })
    }

    /// Whether a thread has to repeat a transfer that has ended with `error`.
    pub(crate) fn needs_thread_after(&self, error: &io::Error) -> bool {
        error.kind() == io::ErrorKind::WouldBlock
            || (is_out_of_space(error) && self.backend.can_repeat_after(error))
    }

    /// Its file, or the URI of its export.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Whether it is on an export of an NBD server.
    pub fn is_on_nbd(&self) -> bool {
        self.backend.is_export()
    }

    /// `changed_event` is written when [`Self::connection_status`] has changed.
    pub fn set_changed_event(&self, changed_event: EventFd) {
        match changed_event.try_clone() {
            Ok(changed_event) => self.held_requests.set_changed_event(changed_event),
            Err(error) => tracing::warn!(%error, "reports of full storage will be delayed"),
        }
        self.backend.set_changed_event(changed_event);
    }

    /// Executes a request by `attempt`, which is repeated while the storage is full, if that loses nothing.
    pub(crate) fn execute<T, E>(
        &self,
        permit: &IoPermit<'_>,
        attempt: impl FnMut() -> Result<T, RequestError<E>>,
    ) -> Result<T, RequestError<E>> {
        let can_repeat = |error: &io::Error| self.backend.can_repeat_after(error);
        self.held_requests.execute(permit, can_repeat, attempt)
    }

    /// Waits while the disk is frozen; [`Self::execute`] does so itself.
    pub(crate) fn await_thaw<E>(&self, permit: &IoPermit<'_>) -> Result<(), RequestError<E>> {
        self.held_requests.await_thaw(permit)
    }

    /// Sets whether the guest's changes wait. No request may be in progress when the disk is frozen.
    pub fn set_frozen(&self, frozen: bool) {
        self.held_requests.set_frozen(frozen);
    }

    /// Makes its storage keep the current content for the snapshot with this number, in place of an earlier attempt's if
    /// `replaces` is set. After `TimedOut` the storage may still take the snapshot, with a later content.
    pub fn take_snapshot(&self, number: u64, replaces: bool) -> io::Result<()> {
        self.backend.take_snapshot(number, replaces)
    }

    /// Whether it is a served disk without a connection, or with an unanswered request that began by `time`. Does not block.
    pub fn awaits_storage_since(&self, time: Instant) -> bool {
        self.backend.awaits_storage_since(time)
    }

    /// Why its guest waits or may have lost writes, and the status of the connection, if it has one.
    pub fn connection_status(&self) -> ConnectionStatus {
        let mut status = self.backend.connection_status();
        if status.error.is_empty() {
            status.error = self.held_requests.status();
        }
        status
    }

    /// Ends all waits for it: requests in progress and later ones fail.
    pub fn close(&self) {
        self.backend.close();
        self.held_requests.close();
    }

    /// `lost_handler` is called when the disk no longer belongs to the VM while that may run. Set once, when the VM
    /// gets the disk.
    pub fn set_lost_handler(&self, lost_handler: LostHandler) {
        self.backend.set_lost_handler(lost_handler.clone());
        if self.lost_handler.0.set(lost_handler).is_err() {
            tracing::error!(path = %self.path.display(), "a disk was attached to a VM twice");
        }
    }

    /// A request of the guest has failed with `error`.
    pub fn on_request_failed(&self, error: &io::Error) {
        if let (Some(lost_handler), Some(fault)) = (self.lost_handler.0.get(), self.backend.lost_with(error))
        {
            lost_handler(fault);
        }
    }

    /// Its size in sectors.
    pub fn sectors(&self) -> u64 {
        self.sectors.load(Ordering::SeqCst)
    }

    /// Sets or removes the observer that is notified before every change. No request may be in progress.
    pub fn set_observer(&self, observer: Option<Arc<dyn ChangeObserver>>) {
        *self.observer.0.lock().expect("no holder of this lock panics") = observer;
    }

    /// Sets or removes the mirror that learns of every change that completes from now on, with the disk's slot.
    pub fn set_mirror(&self, mirror: Option<(Arc<Mirror>, u32)>) {
        *self.mirror.lock().expect("no holder of this lock panics") = mirror;
    }

    fn mirror(&self) -> Option<(Arc<Mirror>, u32)> {
        self.mirror.lock().expect("no holder of this lock panics").clone()
    }

    /// Begins to track the changes since `instant`, and returns the blocks that have changed since `base`. Does no IO. No request
    /// may be in progress.
    ///
    /// # Errors
    /// Why the whole disk must be read.
    pub fn begin_backup_instant(
        &self,
        store: &str,
        base: &str,
        instant: &str,
        slot: u32,
    ) -> Result<ChangedBlocks, String> {
        let at = BackupInstant {
            store: store.to_owned(),
            base: base.to_owned(),
            instant: instant.to_owned(),
            slot,
        };
        self.tracked().begin_instant(&at)
    }

    /// The tracking of its changed blocks.
    pub(crate) fn tracked(&self) -> TrackedDisk<'_> {
        TrackedDisk {
            tracker: &self.tracker,
            backend: &*self.backend,
            bytes: self.sectors() * SECTOR,
            read_only: self.read_only,
        }
    }

    /// Every change of `len` bytes at offset `at` goes through this, or through [`Self::try_begin_write`].
    fn change<T>(&self, at: u64, len: u64, change: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
        // It may have to sync the fence.
        self.backend.file(true)?;
        self.tracker.mark(at, len);
        self.unflushed_limit.before_write(len);
        if let Some(observer) = self.observer() {
            observer.before_change(at, len);
        }
        let blocks = self.block_locks.lock(at..at + len, self.alignment(), true);
        // Each of these steps may have waited, and the VM may run on another host by now.
        if boottime_ns() >= self.deadline_ns.load(Ordering::SeqCst) {
            return Err(io::Error::other(LeaseEnded));
        }
        let result = change();
        drop(blocks);
        self.after_change(at, len);
        result
    }

    fn after_change(&self, at: u64, len: u64) {
        if let Some((mirror, slot)) = self.mirror() {
            mirror.changed(slot, at, len);
        }
    }

    fn observer(&self) -> Option<Arc<dyn ChangeObserver>> {
        self.observer
            .0
            .lock()
            .expect("no holder of this lock panics")
            .clone()
    }

    /// Number of bytes from byte `at` on that are known to be zero, such as a hole of a file; 0 if unknown.
    pub fn hole_length(&self, at: u64) -> u64 {
        self.backend.hole_length(at)
    }

    fn backend_bytes(&self) -> Result<u64, ApiError> {
        let bytes = self.backend.bytes();
        bytes.map_err(|error| unusable(&self.path, &error.to_string()))
    }

    /// Grows the disk to `bytes`, if it is smaller. Returns whether it has grown.
    ///
    /// # Errors
    /// `disk_unusable`: the file is smaller.
    pub fn grow(&self, bytes: u64) -> Result<bool, ApiError> {
        self.backend.grow(bytes);
        let has = self.backend_bytes()?;
        if has < bytes || !bytes.is_multiple_of(SECTOR) {
            let what = format!(
                "has {has} bytes, expected a disk of {bytes} bytes in whole sectors of {SECTOR} bytes"
            );
            return Err(unusable(&self.path, &what));
        }
        Ok(self.sectors.fetch_max(bytes / SECTOR, Ordering::SeqCst) < bytes / SECTOR)
    }

    /// It was saved with this many sectors: the guest is notified later if its file has more. False: it has fewer.
    pub fn shrink_to_saved(&self, sectors: u64) -> bool {
        self.sectors.fetch_min(sectors, Ordering::SeqCst) >= sectors
    }

    /// Whether it cannot be written.
    pub fn is_read_only(&self) -> bool {
        self.read_only
    }

    /// Its serial number.
    pub fn serial(&self) -> &str {
        &self.serial
    }

    fn check_writable(&self) -> io::Result<()> {
        if self.read_only {
            return Err(io::ErrorKind::ReadOnlyFilesystem.into());
        }
        Ok(())
    }

    /// Reads exactly `out.len()` bytes at byte `at`.
    pub fn read_at(&self, out: &mut [u8], at: u64) -> io::Result<()> {
        self.backend.read_at(out, at)
    }

    /// Writes all of `data` at byte `at`.
    pub fn write_at(&self, data: &[u8], at: u64) -> io::Result<()> {
        self.check_writable()?;
        self.backend.before_write(at, data.len() as u64)?;
        self.change(at, data.len() as u64, || self.backend.write_at(data, at))
    }

    /// [`Self::write_at`] that waits while the storage is full, like a guest's request. `Interrupted`: the VM was paused.
    pub fn write_when_possible(&self, data: &[u8], at: u64, permit: &IoPermit<'_>) -> io::Result<()> {
        let written = self.execute(permit, || Ok(self.write_at(data, at)?));
        written.map_err(|error: RequestError| match error {
            RequestError::Io(error) => error,
            _ => io::ErrorKind::Interrupted.into(),
        })
    }

    /// The file behind it, if there is one. After [`Self::choose_io_path`] its requests may have to be aligned.
    pub fn file_to_read(&self) -> io::Result<Option<&File>> {
        self.backend.file(false)
    }

    /// Lets `write` change `len` bytes at offset `at`, and nothing else, in the file behind it. `None`: there is no file.
    pub fn write_to_file<T>(
        &self,
        at: u64,
        len: u64,
        write: impl FnOnce(&File) -> T,
    ) -> io::Result<Option<T>> {
        self.check_writable()?;
        let Some(file) = self.backend.file(true)? else {
            return Ok(None);
        };
        self.backend.before_write(at, len)?;
        self.change(at, len, || Ok(Some(write(file))))
    }

    /// [`Self::write_to_file`] that postpones the write if it would have to sync first.
    pub(crate) fn try_write_to_file<T, E>(
        &self,
        at: u64,
        len: u64,
        write: impl FnOnce(&File) -> T,
    ) -> Result<Option<T>, RequestError<E>> {
        self.check_writable()?;
        let Some(file) = self.backend.file(false)? else {
            return Ok(None);
        };
        if !self.backend.try_before_write(at, len)? {
            return Err(RequestError::Postponed);
        }
        Ok(self.change(at, len, || Ok(Some(write(file))))?)
    }

    /// Flushes everything written so far to the storage.
    pub fn flush(&self) -> io::Result<()> {
        if self.read_only {
            return Ok(());
        }
        self.backend.flush()
    }

    /// Discards `len` bytes at offset `at`, if the disk can.
    pub fn discard(&self, at: u64, len: u64) -> io::Result<()> {
        self.check_writable()?;
        self.change(at, len, || self.backend.discard(at, len))
    }

    /// Zeroes `len` bytes at offset `at`, with a hole if that is allowed and possible.
    pub fn write_zeroes(&self, at: u64, len: u64, may_unmap: bool) -> io::Result<()> {
        self.check_writable()?;
        self.change(at, len, || self.backend.write_zeroes(at, len, may_unmap))
    }
}

impl SourceDisk for Disk {
    fn bytes(&self) -> u64 {
        self.sectors() * SECTOR
    }

    fn data_bytes(&self) -> u64 {
        let data_bytes = self.backend.data_bytes().unwrap_or(u64::MAX);
        data_bytes.min(self.sectors() * SECTOR)
    }

    fn hole_length(&self, at: u64) -> u64 {
        self.hole_length(at)
    }

    fn read_at(&self, out: &mut [u8], at: u64) -> io::Result<()> {
        self.read_at(out, at)
    }
}

impl TargetDisk for Disk {
    fn bytes(&self) -> u64 {
        self.sectors() * SECTOR
    }

    fn free_bytes(&self) -> Option<u64> {
        self.backend.space().map(Space::free_bytes)
    }

    fn space(&self) -> Option<Space> {
        self.backend.space()
    }

    fn write_at(&self, data: &[u8], at: u64) -> io::Result<()> {
        self.write_at(data, at)
    }

    fn zero(&self, at: u64, len: u64) -> io::Result<()> {
        self.write_zeroes(at, len, true)
    }

    fn flush(&self) -> io::Result<()> {
        self.flush()
    }
}

impl LeasedResource for Disk {
    fn acquire(&self) -> Result<(), ApiError> {
        self.backend.acquire()
    }

    fn check_available(&self) -> Result<(), ApiError> {
        self.backend.check_available()
    }

    fn sync(&self) -> Result<(), ApiError> {
        if self.read_only {
            return Ok(());
        }
        let (unflushed, began) = (self.unflushed_limit.unflushed(), Instant::now());
        // The time that the mirror needs limits the guest's unflushed writes too.
        let synced = match self.mirror() {
            Some((mirror, _)) => mirror.flush_with(|| self.backend.sync()),
            None => self.backend.sync(),
        };
        self.unflushed_limit.on_flushed(unflushed, began.elapsed());
        synced.map_err(|error| unusable(&self.path, &format!("cannot be flushed: {error}")))
    }

    fn check_synced(&self) -> Result<(), ApiError> {
        let whole = self.backend.check_synced();
        whole.map_err(|error| unusable(&self.path, &format!("cannot be handed over: {error}")))
    }

    fn limit_unflushed(&self, limited: bool) {
        self.unflushed_limit.set_enabled(limited);
    }

    fn set_deadline(&self, deadline_ns: u64) {
        self.deadline_ns.store(deadline_ns, Ordering::SeqCst);
    }

    fn announce_pause(&self, is_near: bool) {
        self.pause_notice.set(is_near);
    }

    fn is_ready_for_pause(&self) -> bool {
        self.pause_notice.is_heeded()
    }

    fn set_paused(&self, paused: bool) {
        self.backend.set_paused(paused);
    }

    fn release(&self) {
        self.backend.release();
    }

    /// A read-only disk is neither flushed nor fenced.
    fn waits_for_storage(&self) -> bool {
        !self.read_only
    }
}
