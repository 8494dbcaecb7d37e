//! What a disk needs from its storage: a file ([`super::file`]) or an export of an NBD server ([`super::nbd`]).

use std::fmt;
use std::fs::File;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Instant;

use drover_backup_protocol::tracking::Token;
use drover_proto::space::Space;
use drover_proto::{ApiError, Code};
use vmm_sys_util::eventfd::EventFd;

use super::direct_io::IoMode;
use super::submit::Submitter;

/// The storage of a disk. Offsets and lengths are bytes within it, whole sectors; changes are never requested of a
/// read-only one.
pub(super) trait Backend: fmt::Debug + Send + Sync {
    /// Reads its properties, if opening it does not: called once, before anything else.
    fn probe(&self) -> Result<(), ApiError> {
        Ok(())
    }
    /// Its current size.
    fn bytes(&self) -> io::Result<u64>;
    /// How many bytes from byte `at` on are known to be zero.
    fn hole_length(&self, _at: u64) -> u64 {
        0
    }
    /// Its size without holes, if that is known.
    fn data_bytes(&self) -> Option<u64> {
        None
    }
    /// The space that is left for it, if that is known.
    fn space(&self) -> Option<Space> {
        None
    }
    /// The file behind it, for copying directly between that and the guest's memory; `for_writing`: it is about to be
    /// written.
    fn file(&self, _for_writing: bool) -> io::Result<Option<&File>> {
        Ok(None)
    }
    /// Called before each write; waits while too much of the earlier ones is only in the host's memory. Fails if it
    /// would use the storage's reserve.
    fn before_write(&self, _at: u64, _len: u64) -> io::Result<()> {
        Ok(())
    }
    /// [`Self::before_write`] that never syncs. False: the write needs a sync first, and must not begin.
    fn try_before_write(&self, _at: u64, _len: u64) -> io::Result<bool> {
        Ok(true)
    }
    /// See `Disk::choose_io_path`. Returns the path's name.
    fn choose_io_path(&self, _mode: IoMode, _queues: usize) -> &'static str {
        "nbd"
    }
    /// The submitter of one queue, if it has one.
    fn submitter(&self) -> Option<Box<dyn Submitter>> {
        None
    }
    /// The alignment of the offsets, lengths and addresses that its submitters and its [file](Backend::file) accept.
    fn alignment(&self) -> u64 {
        1
    }
    /// Called instead of [`Backend::before_write`] for a submitter's write. False: a thread has to do it.
    fn admits_write_now(&self, _at: u64, _len: u64) -> bool {
        true
    }
    /// Called when the disk is to grow to `bytes`, for storage that is not grown by the agent. Does not block.
    fn grow(&self, _bytes: u64) {}
    /// See `Disk::take_snapshot`.
    fn take_snapshot(&self, _number: u64, _replaces: bool) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }
    /// See `Disk::awaits_storage_since`.
    fn awaits_storage_since(&self, _time: Instant) -> bool {
        false
    }
    /// Reads exactly `out.len()` bytes.
    fn read_at(&self, out: &mut [u8], at: u64) -> io::Result<()>;
    /// Writes all of `data`.
    fn write_at(&self, data: &[u8], at: u64) -> io::Result<()>;
    /// Flushes everything written so far to the storage.
    fn flush(&self) -> io::Result<()>;
    /// Discards a range, if it can.
    fn discard(&self, at: u64, len: u64) -> io::Result<()>;
    /// Zeroes a range, with a hole if that is allowed and possible.
    fn write_zeroes(&self, at: u64, len: u64, may_unmap: bool) -> io::Result<()>;
    /// Checks that every flush so far has succeeded, otherwise returns the first error.
    fn check_synced(&self) -> io::Result<()> {
        Ok(())
    }
    /// See `LeasedResource::acquire`.
    fn acquire(&self) -> Result<(), ApiError>;
    /// See `LeasedResource::check_available`.
    fn check_available(&self) -> Result<(), ApiError> {
        Ok(())
    }
    /// [`Backend::flush`] with a time limit.
    fn sync(&self) -> io::Result<()> {
        self.flush()
    }
    /// See `LeasedResource::set_paused`.
    fn set_paused(&self, _paused: bool) {}
    /// See `LeasedResource::release`.
    fn release(&self);
    /// `lost_handler` is called when the disk belongs to another VM.
    fn set_lost_handler(&self, _handler: LostHandler) {}
    /// Returns the reason if a request failed with `error` because the disk no longer belongs to this VM.
    fn lost_with(&self, _error: &io::Error) -> Option<ApiError> {
        None
    }
    /// `changed_event` is written when [`Backend::connection_status`] has changed.
    fn set_changed_event(&self, _event: EventFd) {}
    /// The last error, and the status of the connection, if it has one.
    fn connection_status(&self) -> ConnectionStatus {
        ConnectionStatus::default()
    }
    /// Whether a request that failed with `error`, since the storage is full, can be repeated when it has space: the error
    /// must not be about earlier requests.
    fn can_repeat_after(&self, _error: &io::Error) -> bool {
        false
    }
    /// Ends all waits for it.
    fn close(&self) {}
    /// Whether its server is not Drover's.
    fn is_external(&self) -> bool {
        false
    }
    /// This run's fencing token, if the agent can keep a record of changed blocks beside it.
    fn own_token(&self) -> Option<Token> {
        None
    }
    /// Called before the disk is first acquired if [`Backend::replaced_token`] will be needed.
    fn ask_for_replaced_token(&self) {}
    /// The token that this run's first claim has replaced, with zeros if none was stored. `None`: that is unknown.
    fn replaced_token(&self) -> Option<Token> {
        None
    }
    /// See `Disk::is_on_nbd`.
    fn is_export(&self) -> bool {
        false
    }
}

/// Called with the reason when a disk is lost to its VM: the run cannot continue.
pub type LostHandler = Arc<dyn Fn(ApiError) + Send + Sync>;

/// The status of a connection, as reported to the agent.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ConnectionStatus {
    /// Number of the request for a new connected socket, each of which the agent fulfils once; 0: none.
    pub fd_request: u64,
    /// Why there is none; empty: there is.
    pub error: String,
}

/// The error of a disk that its VM cannot have as it is.
pub(super) fn unusable(path: &Path, what: &str) -> ApiError {
    ApiError::new(Code::DiskUnusable, format!("disk {} {what}", path.display())).field("disks")
}
