//! Decides who may write to an NBD export, and replays unflushed writes on a new connection.
//!
//! NBD has no locks. The fencing token, which a file has beside it ([`crate::block::fence`]), is
//! stored inside the export: in the 64 KiB after the disk's last byte, which no guest sees.
//!
//! ```text
//!   0                        the disk's size       + 512                     + 64 KiB
//!   ├─ visible to the guest ─┼─ the token, zeroes ──┼─ zeroes ────────────────┤ …
//! ```
//!
//! A VMM that acquires the disk reads the token, gives up if a higher one is stored, writes its own, and reads it
//! again. That is not atomic: if two VMMs do so at the same moment, both may continue. The controllers prevent that:
//! they assign tokens in their log, and only while no VMM can hold a lease for a lower one (ARCHITECTURE.md, section
//! 3). The token keeps out late writers: a host that was cut off, whatever its agent says, and above all a write that
//! such a host still has in flight when it reaches the storage again. So it is checked on every new connection,
//! before anything is sent again.
//!
//! A [served disk](drover_vmm_config::served) has no such area: its server stores the token, atomically.

use std::io::{self, ErrorKind};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, OnceLock};

use drover_proto::nbd::TAIL_BYTES;

use super::handshake::{ExportInfo, PAYLOAD_BYTES_MIN};
use super::ranges::{parts, request_range};
use super::reconnecting_client::ConnectCheck;
use super::stream::Requester;
use super::unflushed::{Content, UnflushedWrites};
use super::wire::{CAN_FLUSH, CAN_READ_ONLY, CAN_TRIM, CAN_WRITE_ZEROES, Command, take};
use crate::block::SECTOR;
use crate::block::fence::{FenceError, FenceStore, FencingToken};

/// The sector that contains the token.
const RECORD_BYTES: u32 = SECTOR as u32;
/// Zeroes written in one request if the server has no command for it; any server accepts this size.
const ZEROES: [u8; 4096] = [0; 4096];

/// The area for the fencing token of an export.
pub struct FenceArea<'a> {
    requester: &'a dyn Requester,
    at: u64,
}

impl FenceArea<'_> {
    /// For a disk of this size.
    pub fn new(requester: &dyn Requester, disk_bytes: u64) -> FenceArea<'_> {
        FenceArea {
            requester,
            at: disk_bytes,
        }
    }

    fn read(&self, at: u64, len: u32) -> io::Result<Vec<u8>> {
        self.requester.request(Command::Read { at, len }, &[])
    }
}

fn is_zero(bytes: &[u8]) -> bool {
    bytes.iter().all(|byte| *byte == 0)
}

impl FenceStore for FenceArea<'_> {
    fn load(&self) -> io::Result<Vec<u8>> {
        let mut record = self.read(self.at, RECORD_BYTES)?;
        if !is_zero(&record) {
            let end = record
                .iter()
                .rposition(|byte| *byte != 0)
                .map_or(0, |last| last + 1);
            // A digest may end with zeroes.
            record.truncate(end.max(FencingToken::RECORD_BYTES));
            return Ok(record);
        }
        // No VMM had it yet. Then the end of the export must be unused, too: the previous user of this export may
        // have data there.
        for (at, len) in parts(self.at, TAIL_BYTES, PAYLOAD_BYTES_MIN) {
            if !is_zero(&self.read(at, len)?) {
                let what = format!(
                    "has data in its last {} KiB, which are reserved for the fencing token: enlarge the \
                     export by that size, or zero its end",
                    TAIL_BYTES >> 10
                );
                return Err(io::Error::new(ErrorKind::InvalidData, what));
            }
        }
        Ok(Vec::new())
    }

    fn store(&self, record: &[u8]) -> io::Result<()> {
        let mut sector = [0; RECORD_BYTES as usize];
        sector[..record.len()].copy_from_slice(record);
        let command = Command::Write {
            at: self.at,
            len: RECORD_BYTES,
        };
        self.requester.request(command, &sector).map(drop)
    }
}

/// Acquires a served disk. Returns the token that was stored before, if `tell` asks for it.
fn acquire_served(
    requester: &dyn Requester,
    own: FencingToken,
    tell: bool,
) -> Result<Option<FencingToken>, FenceError> {
    let token = [own.writers.to_be_bytes(), own.epoch.to_be_bytes()].concat();
    let command = if tell {
        Command::AcquireAndTell
    } else {
        Command::Acquire
    };
    let reply = requester.request(command, &token)?;
    let mut reply = &reply[..];
    let mut number = || take(&mut reply).map_or(u64::MAX, u64::from_be_bytes);
    let last = FencingToken {
        writers: number(),
        epoch: number(),
    };
    if last != own {
        return Err(FenceError::Superseded { last, own });
    }
    Ok(tell.then(|| FencingToken {
        writers: number(),
        epoch: number(),
    }))
}

/// Zeroes `len` bytes at offset `at`, with the command that the server supports.
pub fn write_zeroes(
    requester: &dyn Requester,
    export_info: &ExportInfo,
    at: u64,
    len: u32,
    may_unmap: bool,
) -> io::Result<()> {
    if export_info.can(CAN_WRITE_ZEROES) {
        return request_range(at, len, export_info.payload_max, |at, len| {
            requester
                .request(Command::Zero { at, len, may_unmap }, &[])
                .map(drop)
        });
    }
    let mut done = 0;
    while done < len {
        let now = (len - done).min(ZEROES.len() as u32);
        let command = Command::Write {
            at: at + u64::from(done),
            len: now,
        };
        requester.request(command, &ZEROES[..now as usize])?;
        done += now;
    }
    Ok(())
}

/// Called with the stored and the own token if a higher one is stored.
pub type SupersededHandler = Box<dyn Fn(FencingToken, FencingToken) + Send + Sync>;

/// The write ownership of an export, and its unflushed writes.
pub struct WriteOwnership {
    /// The export's properties at the first connection.
    export_info: ExportInfo,
    /// The disk's size.
    bytes: u64,
    /// The fencing token, if the disk is fenced.
    token: Option<FencingToken>,
    /// The server stores the token.
    is_served: bool,
    /// The disk belongs to this VM, which may change it.
    owned: AtomicBool,
    /// The token was written, but possibly not synced yet.
    unsynced: AtomicBool,
    /// The token was synced.
    synced: AtomicBool,
    unflushed: Mutex<UnflushedWrites>,
    /// Unflushed writes were not replayed on the current connection, because the disk did not belong to this VM.
    needs_replay: AtomicBool,
    superseded_handler: OnceLock<SupersededHandler>,
    /// The next claim of a served disk asks for the token that it replaces.
    wants_replaced: AtomicBool,
    replaced: OnceLock<FencingToken>,
}

impl WriteOwnership {
    /// For a disk of this size on this export.
    pub fn new(export_info: ExportInfo, bytes: u64, token: Option<FencingToken>) -> Self {
        Self {
            export_info,
            bytes,
            token,
            is_served: false,
            owned: AtomicBool::default(),
            unsynced: AtomicBool::default(),
            synced: AtomicBool::default(),
            unflushed: Mutex::default(),
            needs_replay: AtomicBool::default(),
            superseded_handler: OnceLock::new(),
            wants_replaced: AtomicBool::default(),
            replaced: OnceLock::new(),
        }
    }

    /// Sets whether it is a served disk.
    pub fn served(self, is_served: bool) -> Self {
        Self { is_served, ..self }
    }

    /// `superseded_handler` is called when a new connection shows that the disk was acquired with a higher token,
    /// although it should belong to this VM.
    pub fn set_superseded_handler(&self, superseded_handler: SupersededHandler) {
        // A disk never changes its VM.
        let _ = self.superseded_handler.set(superseded_handler);
    }

    /// The export's properties.
    pub fn export_info(&self) -> &ExportInfo {
        &self.export_info
    }

    /// The unflushed writes.
    pub fn unflushed(&self) -> MutexGuard<'_, UnflushedWrites> {
        self.unflushed.lock().expect("no holder of this lock panics")
    }

    /// Sets whether the disk belongs to this VM.
    pub fn set_owned(&self, owned: bool) {
        self.owned.store(owned, Ordering::SeqCst);
    }

    /// Whether the disk belongs to this VM.
    pub fn is_owned(&self) -> bool {
        self.owned.load(Ordering::SeqCst)
    }

    /// Whether the unflushed writes must still be replayed on the connection.
    pub fn needs_replay(&self) -> bool {
        self.needs_replay.load(Ordering::SeqCst)
    }

    /// Whether the token has to be synced before a change.
    pub fn needs_sync(&self) -> bool {
        self.unsynced.load(Ordering::SeqCst)
    }

    /// The token was synced.
    pub fn mark_synced(&self) {
        self.synced.store(true, Ordering::SeqCst);
        self.unsynced.store(false, Ordering::SeqCst);
    }

    /// Makes the next claim of a served disk find out [`Self::replaced_token`].
    pub fn ask_for_replaced_token(&self) {
        self.wants_replaced.store(true, Ordering::SeqCst);
    }

    /// The token that was stored before that claim; `None` if the claim was not answered.
    pub fn replaced_token(&self) -> Option<FencingToken> {
        self.replaced.get().copied()
    }

    /// Stores the fencing token, unless a higher one is stored.
    ///
    /// # Errors
    /// See [`FenceError`].
    pub fn claim(&self, requester: &dyn Requester) -> Result<(), FenceError> {
        let Some(token) = self.token else { return Ok(()) };
        if self.is_served {
            let tell = self.wants_replaced.swap(false, Ordering::SeqCst);
            if let Some(replaced) = acquire_served(requester, token, tell)? {
                self.replaced.get_or_init(|| replaced);
            }
            return Ok(());
        }
        let record = FenceArea::new(requester, self.bytes);
        if token.claim(&record, self.synced.load(Ordering::SeqCst))? {
            self.unsynced.store(true, Ordering::SeqCst);
            // This detects most, but not all, writers at the same moment.
            token.claim(&record, false)?;
        }
        Ok(())
    }

    fn is_compatible(&self, export_info: &ExportInfo) -> bool {
        let abilities = CAN_FLUSH | CAN_TRIM | CAN_WRITE_ZEROES;
        let lost = self.export_info.flags & abilities & !export_info.flags;
        let read_only = export_info.flags & !self.export_info.flags & CAN_READ_ONLY;
        let end = self.bytes + if self.token.is_some() { TAIL_BYTES } else { 0 };
        (lost | read_only) == 0
            && export_info.payload_max >= self.export_info.payload_max
            && export_info.bytes >= end
    }

    fn replay_writes(&self, connection: &dyn Requester) -> io::Result<()> {
        // A queue's thread takes the lock too, and must not wait for the server.
        let changes: Vec<_> = self
            .unflushed()
            .all()
            .map(|(at, content)| (at, content.clone()))
            .collect();
        for (at, content) in changes {
            match &content {
                Content::Data(data) => {
                    let len = u32::try_from(data.len()).expect("a request's data is bounded");
                    connection.request(Command::Write { at, len }, data)?;
                }
                Content::Zeroes(len) => write_zeroes(connection, &self.export_info, at, *len, true)?,
            }
        }
        Ok(())
    }
}

impl ConnectCheck for WriteOwnership {
    fn check(&self, export_info: &ExportInfo, connection: &dyn Requester) -> Result<(), String> {
        if !self.is_compatible(export_info) {
            return Err(format!(
                "has changed: it is now {export_info:?}, it was {:?}, and the disk needs {} bytes",
                self.export_info, self.bytes
            ));
        }
        if !self.is_owned() {
            let needs_replay = !self.unflushed().is_empty();
            self.needs_replay.store(needs_replay, Ordering::SeqCst);
            return Ok(());
        }
        self.claim(connection).map_err(|refused| match refused {
            FenceError::Io(error) => error.to_string(),
            FenceError::Superseded { last, own } => {
                if let Some(superseded_handler) = self.superseded_handler.get() {
                    superseded_handler(last, own);
                }
                format!(
                    "is fenced: a later run has taken it (placement {}, epoch {})",
                    last.writers, last.epoch
                )
            }
        })?;
        self.replay_writes(connection)
            .map_err(|error| error.to_string())?;
        self.needs_replay.store(false, Ordering::SeqCst);
        Ok(())
    }
}
