//! A disk on an export of an NBD server, which several hosts can reach, or a [served disk](drover_vmm_config::served).
//!
//! | file | what |
//! | --- | --- |
//! | `mod.rs` | the disk: probed, acquired, read, changed |
//! | `submitter.rs` | the reads and writes of a queue, many at a time |
//! | `session.rs` | the state that those two share |
//! | `write_ownership.rs` | who may write to it, and what is replayed on a new connection |
//! | `reconnecting_client.rs` | a client that reconnects after an outage |
//! | `connection.rs` | the requests in flight on one connection |
//! | `stream.rs` | a socket |
//! | [`handshake`], `pending.rs`, `ranges.rs`, `unflushed.rs` | the protocol and its state, without IO |
//! | `wire.rs` | numbers and formats |
//!
//! Supported are the fixed newstyle, `NBD_OPT_GO` and simple replies, and those commands that the export offers. Not
//! supported: TLS, structured replies, several connections to one export.

mod connection;
pub mod pending;
mod ranges;
mod reconnecting_client;
mod session;
mod stream;
mod submitter;
#[cfg(test)]
mod submitter_tests;
mod unflushed;
mod wire;
mod write_ownership;

use std::fmt;
use std::io::{self, ErrorKind};
use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};

use drover_backup_protocol::tracking::Token;
use drover_proto::nbd::TAIL_BYTES;
pub use drover_proto::nbd::handshake;
use drover_proto::space::Space;
use drover_proto::{ApiError, Code};
use drover_vmm_config::served::{Endpoint, Figure};
use tracing::warn;
use vmm_sys_util::eventfd::EventFd;

use self::ranges::{parts, request_range};
use self::reconnecting_client::{CONNECT_CHECK_TIMEOUT, ReconnectingClient};
use self::session::Session;
use self::stream::{Requester, Stream, SyncClient};
use self::submitter::NbdSubmitter;
use self::unflushed::Content;
use self::wire::{CAN_FLUSH, CAN_MULTI_CONN, CAN_TRIM, Command};
use self::write_ownership::{FenceArea, WriteOwnership, write_zeroes};
use super::SECTOR;
use super::backend::{Backend, ConnectionStatus, LostHandler};
use super::fence::{FenceError, FenceStore, FencingToken, superseded};
use super::submit::Submitter;
use crate::sandbox;

/// Time limit for the fencing token when the disk is acquired; after it the token is checked before the disk is first
/// used.
const FENCE_TIMEOUT: Duration = Duration::from_secs(2);
/// Time limit for the flush at a hand-over, as for requests in progress.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(5);
/// Time limit for the release of a served disk, whose server answers without asking its storage.
const RELEASE_TIMEOUT: Duration = Duration::from_millis(100);
/// Time limit for a snapshot of a served disk, for which its guest's writes wait.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(15);
/// Time limit for measuring a served disk.
const MEASURE_TIMEOUT: Duration = Duration::from_secs(3);
/// Time limit for each reply while probing.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
/// Largest range that is trimmed or zeroed in one request: whole sectors, far below the protocol's limit.
const RANGE_BYTES_MAX: u32 = 1 << 30;

fn unusable(export: &Endpoint, what: &str) -> ApiError {
    ApiError::new(Code::DiskUnusable, format!("disk {export} {what}")).field("disks")
}

/// The part of an export that is the disk.
#[derive(Clone, Copy, Debug)]
pub struct DiskOnExport {
    /// Its size, from the beginning of the export on; `None`: the whole export.
    pub bytes: Option<u64>,
    /// It is read-only.
    pub read_only: bool,
    /// The fencing token, stored behind the disk; `None`: the disk is not fenced.
    pub token: Option<FencingToken>,
}

impl DiskOnExport {
    /// Checks that the disk fits into the export; returns its size.
    fn fits(&self, export_info: &handshake::ExportInfo) -> Result<u64, String> {
        let size_bytes = export_info.bytes;
        if export_info.is_read_only() && !self.read_only {
            return Err(
                "is read-only on its server: attach the disk read-only, or make the export writable"
                    .to_owned(),
            );
        }
        let bytes = self.bytes.unwrap_or(size_bytes);
        if bytes == 0 || !bytes.is_multiple_of(SECTOR) {
            return Err(format!(
                "has {bytes} bytes, must have whole sectors of {SECTOR} bytes"
            ));
        }
        let tail = if self.token.is_some() { TAIL_BYTES } else { 0 };
        if bytes.checked_add(tail).is_none_or(|needs| needs > size_bytes) {
            return Err(format!(
                "has {size_bytes} bytes, must have {bytes} for the disk and {tail} more for its fencing token"
            ));
        }
        Ok(bytes)
    }
}

/// A disk on an NBD export.
pub struct NbdDisk {
    export: Endpoint,
    disk_on_export: DiskOnExport,
    /// The first connection.
    first: Mutex<Option<OwnedFd>>,
    session: OnceLock<Arc<Session>>,
}

impl fmt::Debug for NbdDisk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "NbdDisk({}, {:?})", self.export, self.disk_on_export)
    }
}

/// Properties of an export from which a volume can be created.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProbeResult {
    /// The disk's size.
    pub bytes: u64,
    /// It is read-only.
    pub read_only: bool,
}

/// Connects to the server of an export.
///
/// # Errors
/// `disk_unusable`: it cannot be reached.
pub fn connect(export: &Endpoint) -> Result<OwnedFd, ApiError> {
    let failed = |error: io::Error| unusable(export, &format!("cannot be reached: {error}"));
    sandbox::nbd_connection(export, || false).map_err(failed)
}

/// Reads the properties of an export through a connection to its server, without changing anything.
///
/// # Errors
/// `disk_unusable`: it cannot be used as a disk.
pub fn probe(export: &Endpoint, socket: OwnedFd) -> Result<ProbeResult, ApiError> {
    let fault = |what: String| unusable(export, &what);
    let stream = Stream::new(socket).map_err(|error| fault(error.to_string()))?;
    let sync_client = SyncClient::with(&stream, PROBE_TIMEOUT);
    let export_info = sync_client.handshake(export.name()).map_err(fault)?;
    let read_only = export_info.is_read_only();
    let tail = if read_only { 0 } else { TAIL_BYTES };
    let bytes = export_info.bytes.saturating_sub(tail) / SECTOR * SECTOR;
    if bytes == 0 {
        let size_bytes = export_info.bytes;
        return Err(fault(format!(
            "has {size_bytes} bytes, too few for a disk and the {tail} bytes for its fencing token"
        )));
    }
    if !read_only {
        let record = FenceArea::new(&sync_client, bytes).load();
        record
            .and_then(|record| FencingToken::from_record(&record))
            .map_err(|error| fault(error.to_string()))?;
    }
    // A courtesy: closing the connection without it also works.
    let _ = stream.send(&Command::Disconnect.encode(0), &[], || {
        Err(ErrorKind::WouldBlock.into())
    });
    Ok(ProbeResult { bytes, read_only })
}

impl NbdDisk {
    /// Connects to the server; its properties are read when the disk is [probed](super::disk::Disk::probe).
    ///
    /// # Errors
    /// `disk_unusable`: it cannot be reached.
    pub fn open(export: impl Into<Endpoint>, disk_on_export: DiskOnExport) -> Result<Self, ApiError> {
        let export = export.into();
        Ok(Self {
            first: Mutex::new(Some(connect(&export)?)),
            export,
            disk_on_export,
            session: OnceLock::new(),
        })
    }

    fn session(&self) -> io::Result<&Arc<Session>> {
        let not_probed = || io::Error::other("the export has not been probed yet");
        self.session.get().ok_or_else(not_probed)
    }

    fn probe_export(&self) -> Result<Session, ApiError> {
        let fault = |what: &str| unusable(&self.export, what);
        let socket = self.first.lock().expect("no holder of this lock panics").take();
        let socket = socket.ok_or_else(|| fault("was already probed"))?;
        let stream = Stream::new(socket).map_err(|error| fault(&error.to_string()))?;
        let export_info = SyncClient::with(&stream, CONNECT_CHECK_TIMEOUT).handshake(self.export.name());
        let export_info = export_info.map_err(|what| fault(&what))?;
        let bytes = self
            .disk_on_export
            .fits(&export_info)
            .map_err(|what| fault(&what))?;
        if !export_info.can(CAN_MULTI_CONN) && !self.disk_on_export.read_only {
            warn!(
                "{} does not advertise NBD_FLAG_CAN_MULTI_CONN, which a migration needs: its connections \
                 may not see each other's flushed writes",
                self.export
            );
        }
        let ownership = WriteOwnership::new(export_info, bytes, self.disk_on_export.token);
        let ownership = Arc::new(ownership.served(self.export.is_served()));
        let client = ReconnectingClient::new(self.export.clone(), stream, ownership.clone())?;
        Ok(Session {
            client,
            ownership,
            bytes: bytes.into(),
            grown_bytes: AtomicU64::new(if self.export.is_served() { 0 } else { bytes }),
        })
    }

    /// Before a change: checks that the disk belongs to this VM, syncs the fencing token, and grows a served disk.
    fn prepare_change(&self, session: &Session) -> io::Result<()> {
        if !session.ownership.is_owned() {
            return Err(io::Error::other("this VM does not own the export at present"));
        }
        if session.ownership.needs_sync() {
            self.flush_until(session, None)?;
            session.ownership.mark_synced();
        }
        if let Some(bytes) = session.needed_growth() {
            session.client.call(Command::Grow { bytes }, None, None)?;
            session.grown_bytes.fetch_max(bytes, Ordering::SeqCst);
        }
        Ok(())
    }

    /// `None`: it is no served disk, or its storage does not answer in time.
    fn measure(&self, figure: Figure, at: u64) -> Option<u64> {
        let session = self.session().ok().filter(|_| self.export.is_served())?;
        let until = Instant::now() + MEASURE_TIMEOUT;
        let reply = session
            .client
            .call(Command::Measure { figure, at }, None, Some(until));
        reply.ok()?.try_into().ok().map(u64::from_be_bytes)
    }

    fn flush_until(&self, session: &Session, until: Option<Instant>) -> io::Result<()> {
        if !session.ownership.export_info().can(CAN_FLUSH) {
            return Ok(());
        }
        if session.ownership.needs_replay() {
            return Err(io::Error::other("the NBD server may have lost unflushed writes"));
        }
        let mark = session.ownership.unflushed().begin_flush();
        session.client.call(Command::Flush, None, until)?;
        session.ownership.unflushed().on_flushed(mark);
        Ok(())
    }

    /// Executes a change with `request`, and keeps it for replay until it is flushed.
    fn change(
        &self,
        session: &Session,
        at: u64,
        content: Content,
        request: impl FnOnce(&ReconnectingClient) -> io::Result<()>,
    ) -> io::Result<()> {
        if !session.ownership.export_info().can(CAN_FLUSH) {
            return request(&session.client);
        }
        let number = session.ownership.unflushed().begin(at, content);
        let done = request(&session.client);
        session.ownership.unflushed().on_reply(number, done.is_ok());
        done?;
        if session.ownership.unflushed().is_full() {
            self.flush_until(session, None)?;
        }
        Ok(())
    }
}

impl Backend for NbdDisk {
    fn probe(&self) -> Result<(), ApiError> {
        let session = self.probe_export()?;
        let again = || unusable(&self.export, "was already probed");
        self.session.set(Arc::new(session)).map_err(|_| again())
    }

    fn submitter(&self) -> Option<Box<dyn Submitter>> {
        let submitter = self.session().cloned().and_then(NbdSubmitter::new);
        let submitter = submitter.inspect_err(|error| warn!(%error, "{} is served by threads", self.export));
        Some(Box::new(submitter.ok()?))
    }

    fn is_export(&self) -> bool {
        true
    }

    fn is_external(&self) -> bool {
        !self.export.is_served()
    }

    fn own_token(&self) -> Option<Token> {
        self.disk_on_export
            .token
            .filter(|_| self.export.is_served())
            .map(FencingToken::numbers)
    }

    fn ask_for_replaced_token(&self) {
        if let Ok(session) = self.session() {
            session.ownership.ask_for_replaced_token();
        }
    }

    fn replaced_token(&self) -> Option<Token> {
        self.session()
            .ok()?
            .ownership
            .replaced_token()
            .map(FencingToken::numbers)
    }

    fn bytes(&self) -> io::Result<u64> {
        self.session().map(|session| session.bytes.load(Ordering::SeqCst))
    }

    fn hole_length(&self, at: u64) -> u64 {
        self.measure(Figure::HoleLength, at).unwrap_or(0)
    }

    fn data_bytes(&self) -> Option<u64> {
        self.measure(Figure::UsedBytes, 0)
    }

    fn space(&self) -> Option<Space> {
        self.measure(Figure::FreeBytes, 0).map(Space::with_fixed_reserve)
    }

    fn grow(&self, bytes: u64) {
        if let Ok(session) = self.session()
            && self.export.is_served()
        {
            session.bytes.fetch_max(bytes, Ordering::SeqCst);
        }
    }

    fn take_snapshot(&self, number: u64, replaces: bool) -> io::Result<()> {
        let session = self.session()?;
        if !self.export.is_served() {
            return Err(ErrorKind::Unsupported.into());
        }
        if !session.ownership.is_owned() {
            return Err(io::Error::other("the VM's lease has ended"));
        }
        let until = Instant::now() + SNAPSHOT_TIMEOUT;
        session
            .client
            .call(Command::Snapshot { number, replaces }, None, Some(until))
            .map(drop)
    }

    fn awaits_storage_since(&self, time: Instant) -> bool {
        self.session()
            .is_ok_and(|session| session.client.awaits_storage_since(time))
    }

    fn read_at(&self, out: &mut [u8], at: u64) -> io::Result<()> {
        let session = self.session()?;
        let most = session.request_bytes_max();
        for (index, out) in out.chunks_mut(most as usize).enumerate() {
            let len = u32::try_from(out.len()).expect("it is at most a u32");
            let at = at + index as u64 * u64::from(most);
            out.copy_from_slice(&session.client.call(Command::Read { at, len }, None, None)?);
        }
        Ok(())
    }

    fn write_at(&self, data: &[u8], at: u64) -> io::Result<()> {
        let session = self.session()?;
        self.prepare_change(session)?;
        let most = session.request_bytes_max();
        for (index, data) in data.chunks(most as usize).enumerate() {
            let len = u32::try_from(data.len()).expect("it is at most a u32");
            let at = at + index as u64 * u64::from(most);
            let data = Arc::new(data.to_vec());
            self.change(session, at, Content::Data(data.clone()), |client| {
                client
                    .call(Command::Write { at, len }, Some(data), None)
                    .map(drop)
            })?;
        }
        Ok(())
    }

    fn flush(&self) -> io::Result<()> {
        self.flush_until(self.session()?, None)
    }

    fn discard(&self, at: u64, len: u64) -> io::Result<()> {
        let session = self.session()?;
        match self.prepare_change(session) {
            // The storage cannot grow yet, and a discard is only a hint.
            Err(error) if error.kind() == ErrorKind::StorageFull && self.export.is_served() => return Ok(()),
            prepared => prepared?,
        }
        let export_info = session.ownership.export_info();
        if !export_info.can(CAN_TRIM) {
            return Ok(());
        }
        parts(at, len, RANGE_BYTES_MAX).try_for_each(|(at, len)| {
            request_range(at, len, export_info.payload_max, |at, len| {
                session.client.request(Command::Trim { at, len }, &[]).map(drop)
            })
        })
    }

    fn write_zeroes(&self, at: u64, len: u64, may_unmap: bool) -> io::Result<()> {
        let session = self.session()?;
        self.prepare_change(session)?;
        for (at, len) in parts(at, len, RANGE_BYTES_MAX) {
            self.change(session, at, Content::Zeroes(len), |client| {
                write_zeroes(client, session.ownership.export_info(), at, len, may_unmap)
            })?;
        }
        Ok(())
    }

    fn acquire(&self) -> Result<(), ApiError> {
        let session = self
            .session()
            .map_err(|error| unusable(&self.export, &error.to_string()))?;
        if self.disk_on_export.read_only {
            return Ok(());
        }
        // From now on every new connection is checked before it is used.
        session.ownership.set_owned(true);
        if session.ownership.needs_replay() {
            session.client.reconnect("unflushed writes must be sent again");
            return Ok(());
        }
        let until = Instant::now() + FENCE_TIMEOUT;
        loop {
            let Some(generation) = session.client.generation() else {
                if session.client.require_check() {
                    return Ok(());
                }
                continue;
            };
            let refused = match session.ownership.claim(&session.client.with_deadline(until)) {
                Ok(()) if session.client.generation() == Some(generation) => return Ok(()),
                Ok(()) => continue,
                Err(refused) => refused,
            };
            let fault = match refused {
                FenceError::Io(error) if error.kind() == ErrorKind::TimedOut => {
                    session
                        .client
                        .reconnect("the request for the fencing token timed out");
                    return Ok(());
                }
                FenceError::Io(error) => unusable(&self.export, &error.to_string()),
                FenceError::Superseded { last, own } => superseded(&self.export.to_string(), last, own),
            };
            session.ownership.set_owned(false);
            return Err(fault);
        }
    }

    fn sync(&self) -> io::Result<()> {
        let session = self.session()?;
        self.flush_until(session, Some(Instant::now() + FLUSH_TIMEOUT))
    }

    fn set_paused(&self, paused: bool) {
        if let Ok(session) = self.session() {
            session.client.set_paused(paused);
        }
    }

    fn release(&self) {
        if let Ok(session) = self.session() {
            let was_owned = session.ownership.is_owned();
            session.ownership.set_owned(false);
            session.client.set_paused(false);
            if was_owned && self.export.is_served() && session.client.generation().is_some() {
                // If this fails, the next writer breaks the lock.
                let until = Instant::now() + RELEASE_TIMEOUT;
                let _ = session.client.call(Command::Release, None, Some(until));
            }
        }
    }

    fn set_lost_handler(&self, lost: LostHandler) {
        if let Ok(session) = self.session() {
            let name = self.export.to_string();
            session
                .ownership
                .set_superseded_handler(Box::new(move |last, own| lost(superseded(&name, last, own))));
        }
    }

    fn set_changed_event(&self, changed_event: EventFd) {
        if let Ok(session) = self.session() {
            session.client.set_changed_event(changed_event);
        }
    }

    fn connection_status(&self) -> ConnectionStatus {
        let mut status = self
            .session()
            .map(|session| session.client.status())
            .unwrap_or_default();
        if !status.error.is_empty() {
            status.error.push_str(": its guest waits");
        }
        status
    }

    /// Every answered write to a served disk is durable.
    fn can_repeat_after(&self, _: &io::Error) -> bool {
        self.export.is_served()
    }

    fn close(&self) {
        if let Ok(session) = self.session() {
            session.client.close();
        }
    }
}
