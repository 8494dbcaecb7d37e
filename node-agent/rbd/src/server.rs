//! Serves one image to one VMM, as a [served disk](drover_vmm_config::served). Source: `doc/proto.md` of the
//! NetworkBlockDevice project. The VMM is not trusted.
//!
//! ```text
//!   VMM ──► reader ──┬─► librbd: reads and writes that can start at once ──► replies
//!                    ├─► workers: other reads and changes, in any order
//!                    └─► control: acquire, release and snapshots, in order
//! ```
//!
//! The process exits without a reply if its connection closes or its lock is in doubt. The VMM then reconnects, and its
//! token decides whether the next process fences this one or the run ends.
//!
//! A VMM fails if its first handshake takes long, but waits for any request. So the handshake does not wait for a stalled Ceph.

use std::io::{self, BufReader, IoSlice, Read, Write};
use std::net::Shutdown;
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, channel, sync_channel};
use std::sync::{Arc, Mutex, Once};
use std::thread;
use std::time::Duration;

use drover_vmm_config::served::{
    ACQUIRE, Figure, GROW, HOLDS_WRITES, RELEASE, REPLACES, SNAPSHOT, TELLS_REPLACED, TOKEN_BYTES,
};
use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use tracing::warn;

use crate::client::{Image, Layout, Pool, Settings, Transfer, is_full};
use crate::disk::Disk;
use crate::flattening;

/// Threads for requests that block.
const WORKERS: usize = 8;
/// Maximum payload of a request, in bytes. The VMM splits longer requests.
const PAYLOAD_BYTES_MAX: u32 = 1 << 20;
/// Size of the socket's read buffer, large enough to receive many small write requests in one system call.
const READ_BUFFER_BYTES: usize = 64 << 10;
/// Maximum payload of an option, in bytes.
const OPTION_BYTES_MAX: u32 = 4096;
/// The advertised export size: the maximum volume size plus the reserved area that the VMM expects.
const EXPORT_BYTES: u64 = (64 << 40) + (64 << 10);
/// How long the process may try to release its lock after the VMM has gone.
const EXIT_TIMEOUT: Duration = Duration::from_secs(3);
/// How long the handshake waits for the image to open. A VMM allows 5 s, which include the start of this process.
const OPEN_TIMEOUT: Duration = Duration::from_secs(3);
/// Pause before a VMM without [`HOLDS_WRITES`] is made to retry a write to a full pool.
const FULL_RETRY_INTERVAL: Duration = Duration::from_secs(1);

const OPT_GO: u32 = 7;
const OPTION_REPLY: u64 = 0x0003_e889_0455_65a9;
const REP_ACK: u32 = 1;
const REP_INFO: u32 = 3;
/// The NBD option error code that this server sends, with the reason as the reply's message.
const REP_ERR_PLATFORM: u32 = (1 << 31) | 4;
/// NBD flags: has-flags, trim, write-zeroes, multi-conn. No flush: every write is durable.
const EXPORT_FLAGS: u16 = 1 | (1 << 5) | (1 << 6) | (1 << 8);
const FLAG_READ_ONLY: u16 = 1 << 1;
const REQUEST: u32 = 0x2560_9513;
const REPLY: u32 = 0x6744_6698;
const READ: u16 = 0;
const WRITE: u16 = 1;
const DISCONNECT: u16 = 2;
const TRIM: u16 = 4;
const WRITE_ZEROES: u16 = 6;

#[derive(Debug)]
struct Request {
    flags: u16,
    kind: u16,
    cookie: [u8; 8],
    at: u64,
    len: u32,
    data: Vec<u8>,
}

fn take<const N: usize>(from: &mut impl Read) -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    from.read_exact(&mut bytes).map(|()| bytes)
}

fn protocol_error() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "the VMM breaks the NBD protocol")
}

impl Request {
    fn read(from: &mut impl Read) -> io::Result<Self> {
        let (magic, flags) = (u32::from_be_bytes(take(from)?), u16::from_be_bytes(take(from)?));
        let (kind, cookie) = (u16::from_be_bytes(take(from)?), take(from)?);
        let (at, len) = (u64::from_be_bytes(take(from)?), u32::from_be_bytes(take(from)?));
        let is_valid = match kind {
            READ | WRITE => len <= PAYLOAD_BYTES_MAX,
            ACQUIRE => len == TOKEN_BYTES,
            _ if Figure::of(kind).is_some() => true,
            _ => matches!(kind, DISCONNECT | TRIM | WRITE_ZEROES | RELEASE | GROW | SNAPSHOT),
        };
        if magic != REQUEST || !is_valid || at.saturating_add(len.into()) > EXPORT_BYTES {
            return Err(protocol_error());
        }
        let mut data = vec![
            0;
            if matches!(kind, WRITE | ACQUIRE) {
                len as usize
            } else {
                0
            }
        ];
        from.read_exact(&mut data)?;
        Ok(Self {
            flags,
            kind,
            cookie,
            at,
            len,
            data,
        })
    }

    /// Takes the data out of a write, or allocates the buffer of a read.
    fn take_transfer(&mut self) -> Transfer {
        self.data.resize(self.len as usize, 0);
        Transfer {
            is_write: self.kind == WRITE,
            at: self.at,
            data: std::mem::take(&mut self.data),
        }
    }
}

/// Sends the greeting, and reads the only supported option.
fn begin_handshake(mut stream: &UnixStream) -> io::Result<()> {
    // Fixed newstyle, no zeroes.
    stream.write_all(b"NBDMAGICIHAVEOPT\0\x03")?;
    let (_flags, magic) = (take::<4>(&mut stream)?, take(&mut stream)?);
    let (option, len) = (
        u32::from_be_bytes(take(&mut stream)?),
        u32::from_be_bytes(take(&mut stream)?),
    );
    if magic != *b"IHAVEOPT" || option != OPT_GO || len > OPTION_BYTES_MAX {
        return Err(protocol_error());
    }
    stream.read_exact(&mut vec![0; len as usize])
}

fn reply_to_option(mut stream: &UnixStream, kind: u32, data: &[u8]) -> io::Result<()> {
    let data = &data[..data.len().min(OPTION_BYTES_MAX as usize)];
    let numbers = [OPT_GO, kind, data.len() as u32].map(u32::to_be_bytes).concat();
    stream.write_all(&[&OPTION_REPLY.to_be_bytes(), &numbers[..], data].concat())
}

/// Ends the handshake with the outcome of opening the image. Accepts the export if there is none within `limit`.
fn end_handshake(
    stream: &UnixStream,
    writable: bool,
    opened: &Receiver<Result<(), String>>,
    limit: Duration,
) -> io::Result<()> {
    if let Ok(Err(why)) = opened.recv_timeout(limit) {
        return reply_to_option(stream, REP_ERR_PLATFORM, why.as_bytes());
    }
    let flags = EXPORT_FLAGS | if writable { 0 } else { FLAG_READ_ONLY };
    let info = [&[0, 0], &EXPORT_BYTES.to_be_bytes()[..], &flags.to_be_bytes()].concat();
    reply_to_option(stream, REP_INFO, &info)?;
    reply_to_option(stream, REP_ACK, &[])
}

/// Connects, stores the connection in `pool`, and opens the image. Waits for Ceph without a limit.
fn open_image<'a>(
    pool: &'a mut Option<Pool>,
    (settings, layout): (&Settings, &Layout),
    name: &str,
    writable: bool,
) -> io::Result<Image<'a>> {
    let connected = loop {
        match Pool::connect(settings, layout, None) {
            Err(error) if error.kind() == io::ErrorKind::TimedOut => {}
            connected => break connected?,
        }
    };
    let missing = || io::Error::other(format!("the RBD image {name} does not exist"));
    let image = pool.insert(connected).open(name, writable)?.ok_or_else(missing)?;
    image.check_options().map(|()| image)
}

/// The connection, shared with librbd's threads.
struct Replies {
    stream: UnixStream,
    /// Held while a reply is sent.
    sending: Mutex<()>,
    /// Whether the VMM has sent [`HOLDS_WRITES`].
    holds_writes: AtomicBool,
    /// Ensures that the [`FULL_RETRY_INTERVAL`] pause happens only once.
    full_pause: Once,
}

impl Replies {
    fn send(&self, cookie: [u8; 8], errno: i32, data: &[u8]) -> io::Result<()> {
        let head = [REPLY.to_be_bytes(), errno.to_be_bytes()];
        let mut parts = [head.as_flattened(), &cookie, data].map(IoSlice::new);
        let mut left = &mut parts[..];
        let _sending = self.sending.lock().expect("no holder of this lock panics");
        while !left.is_empty() {
            match (&self.stream).write_vectored(left) {
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                sent => IoSlice::advance_slices(&mut left, sent?),
            }
        }
        Ok(())
    }

    fn send_result(
        &self,
        cookie: [u8; 8],
        (kind, at, len): (u16, u64, u32),
        result: io::Result<Vec<u8>>,
    ) -> io::Result<()> {
        match result {
            Ok(data) => self.send(cookie, 0, &data),
            // This client is blocklisted, or does not have the lock.
            Err(error) if matches!(error.raw_os_error(), Some(libc::ESHUTDOWN | libc::EROFS)) => Err(error),
            Err(error) if is_full(&error) => match kind {
                // Report success, because a discard is only a hint. In a clone it needs a new object, which a full pool rejects.
                TRIM => self.send(cookie, 0, &[]),
                // Disconnect, because this VMM would pass an error to its guest but retries requests after reconnecting.
                WRITE | WRITE_ZEROES | GROW if !self.holds_writes.load(Ordering::SeqCst) => {
                    self.full_pause.call_once(|| thread::sleep(FULL_RETRY_INTERVAL));
                    Err(error)
                }
                _ => self.send(cookie, libc::ENOSPC, &[]),
            },
            Err(error) => {
                warn!(kind, at, len, "a request to Ceph failed: {error}");
                self.send(cookie, libc::EIO, &[])
            }
        }
    }

    fn close_on_error(&self, result: io::Result<()>) {
        if let Err(error) = result {
            warn!("closing the connection of a disk: {error}");
            // `shutdown` fails only if the connection is closed already.
            let _ = self.stream.shutdown(Shutdown::Both);
        }
    }
}

struct Server<'a> {
    disk: Disk<'a>,
    writable: bool,
    /// See [`serve_with_indexes`].
    index_prefix: Option<&'a str>,
    replies: Arc<Replies>,
}

impl Server<'_> {
    /// Starts a read or a write if it would not block; returns whether it did.
    fn try_start(&self, request: &mut Request) -> io::Result<bool> {
        let Request {
            kind,
            cookie,
            at,
            len,
            ..
        } = *request;
        let replies = self.replies.clone();
        let done = move |result| replies.close_on_error(replies.send_result(cookie, (kind, at, len), result));
        let Some(returned) = self.disk.try_start(request.take_transfer(), done)? else {
            return Ok(true);
        };
        request.data = returned.data;
        Ok(false)
    }

    fn read_requests(&self, work: &SyncSender<Request>, control: &SyncSender<Request>) -> io::Result<()> {
        let mut from = BufReader::with_capacity(READ_BUFFER_BYTES, &self.replies.stream);
        loop {
            if from.buffer().is_empty() {
                // Wait in `poll`, because a blocked `read` would also wake whenever the VMM consumes a reply.
                await_socket(&self.replies.stream, PollFlags::POLLIN);
            }
            let mut request = match Request::read(&mut from) {
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(()),
                request => request?,
            };
            if matches!(request.kind, READ | WRITE) && self.try_start(&mut request)? {
                continue;
            }
            let queue = match request.kind {
                DISCONNECT => return Ok(()),
                kind if kind == READ || Figure::of(kind).is_some() => work,
                _ if !self.writable => return Err(protocol_error()),
                RELEASE => self.replies.send(request.cookie, 0, &[]).map(|()| control)?,
                // A snapshot request that the VMM has given up must not overtake the one that replaces it.
                ACQUIRE | SNAPSHOT => control,
                _ => work,
            };
            queue.send(request).map_err(io::Error::other)?;
        }
    }

    fn execute(&self, mut request: Request) -> io::Result<()> {
        let Request {
            kind,
            cookie,
            at,
            len,
            ..
        } = request;
        let mut out = Vec::new();
        let done = match kind {
            RELEASE => return self.disk.release(),
            ACQUIRE => {
                let holds_writes = request.flags & HOLDS_WRITES != 0;
                self.replies.holds_writes.store(holds_writes, Ordering::SeqCst);
                let mut data = &request.data[..];
                let token = (
                    u64::from_be_bytes(take(&mut data)?),
                    u64::from_be_bytes(take(&mut data)?),
                );
                let told = if request.flags & TELLS_REPLACED != 0 { 4 } else { 2 };
                return self.disk.acquire(token, |stored, replaced| {
                    let numbers = [stored.0, stored.1, replaced.0, replaced.1].map(u64::to_be_bytes);
                    self.replies.send(cookie, 0, &numbers[..told].concat())
                });
            }
            READ | WRITE => self.disk.transfer(request.take_transfer()).map(|data| out = data),
            TRIM => self.disk.change(|image| image.discard(at, len)),
            WRITE_ZEROES => self.disk.change(|image| image.write_zeroes(at, len)),
            GROW => self.disk.grow(at),
            SNAPSHOT => {
                let name = format!("s{at}");
                let taken = self.disk.snapshot(&name, request.flags & REPLACES != 0);
                let is_taken = taken.is_ok();
                // Reply first, because the guest's writes wait for the reply.
                let sent = self
                    .replies
                    .send_result(cookie, (kind, at, len), taken.map(|()| out));
                if is_taken && let Err(error) = self.remove_if_orphaned(&name) {
                    warn!(snapshot = name, "cannot check or remove an RBD snapshot: {error}");
                }
                return sent;
            }
            _ => {
                let figure = Figure::of(kind).ok_or_else(protocol_error)?;
                let measured = match figure {
                    Figure::HoleLength => self.disk.hole_length(at),
                    Figure::UsedBytes => self.disk.read(|image| image.used_bytes()),
                    Figure::FreeBytes => {
                        let space = self.disk.read(|image| image.pool.space());
                        space.map(|space| space.map_or(u64::MAX, |(_, free)| free))
                    }
                };
                measured.map(|bytes| out.extend(bytes.to_be_bytes()))
            }
        };
        self.replies
            .send_result(cookie, (kind, at, len), done.map(|()| out))
    }

    /// Removes a new snapshot whose index is gone. A stall can delay a request until after its snapshot's removal.
    fn remove_if_orphaned(&self, snapshot: &str) -> io::Result<()> {
        let Some(prefix) = self.index_prefix else {
            return Ok(());
        };
        let index = format!("{prefix}{snapshot}");
        if self.disk.image().pool.open(&index, false)?.is_some() {
            return Ok(());
        }
        self.disk.change(|image| image.remove_snapshot(snapshot))
    }

    /// Executes requests until the queue is closed.
    fn work(&self, queue: &Mutex<Receiver<Request>>) {
        let next = || queue.lock().expect("no holder of this lock panics").recv();
        while let Ok(request) = next() {
            self.replies.close_on_error(self.execute(request));
        }
    }

    fn run(&self) -> io::Result<()> {
        let ((work, work_queue), (control, control_queue)) = (sync_channel(WORKERS), sync_channel(WORKERS));
        let (work_queue, control_queue) = (Mutex::new(work_queue), Mutex::new(control_queue));
        let served = thread::scope(|scope| {
            // The senders are dropped before the join, which makes the threads exit.
            let (work, control) = (work, control);
            for queue in [&work_queue; WORKERS].into_iter().chain([&control_queue]) {
                thread::Builder::new().spawn_scoped(scope, || self.work(queue))?;
            }
            self.read_requests(&work, &control)
        });
        served.and(self.disk.release())
    }
}

/// Waits for one of `events`, or until the connection is closed.
fn await_socket(stream: &UnixStream, events: PollFlags) {
    let mut socket = [PollFd::new(stream.as_fd(), events)];
    while poll(&mut socket, PollTimeout::NONE) == Err(Errno::EINTR) {}
}

fn has_hung_up(stream: &UnixStream) -> bool {
    poll(
        &mut [PollFd::new(stream.as_fd(), PollFlags::empty())],
        PollTimeout::ZERO,
    ) == Ok(1)
}

/// Ends the process soon after the connection is closed, even if it waits for Ceph.
#[allow(unsafe_code)]
fn exit_after_hangup(stream: &UnixStream, removing: &Mutex<()>) {
    await_socket(stream, PollFlags::empty());
    thread::sleep(EXIT_TIMEOUT);
    // Wait for a running image removal, which would leave data behind if interrupted. Its requests have a timeout.
    let _removing = removing.lock();
    // SAFETY: `_exit` has no preconditions. Unlike `exit`, it runs no destructors under librbd's threads.
    unsafe { libc::_exit(1) }
}

/// Serves the image `name` on `stream` until the stream closes. Call it in a process of its own: it may end the process.
///
/// `unpin` is called once an image that has a [pin](crate::PIN) is flattened. A new snapshot is kept only if its index exists:
/// the image named `index_prefix` plus the snapshot's name. Without a prefix, all snapshots are kept.
///
/// # Errors
/// The image cannot be opened, which is reported to the VMM; or the VMM breaks the protocol.
pub fn serve(
    stream: &UnixStream,
    (settings, layout): (&Settings, &Layout),
    name: &str,
    writable: bool,
    unpin: &(dyn Fn() -> io::Result<()> + Sync),
    index_prefix: Option<&str>,
) -> io::Result<()> {
    let (watched, removing) = (stream.try_clone()?, Arc::new(Mutex::new(())));
    let awaited = removing.clone();
    thread::Builder::new().spawn(move || exit_after_hangup(&watched, &awaited))?;
    begin_handshake(stream)?;
    let ((outcome, opened), answered) = (channel(), stream.try_clone()?);
    let handshake =
        thread::Builder::new().spawn(move || end_handshake(&answered, writable, &opened, OPEN_TIMEOUT))?;
    let mut pool = None;
    let image = open_image(&mut pool, (settings, layout), name, writable);
    // If the handshake has ended already, the VMM learns of an error on its next connection.
    let _ = outcome.send(image.as_ref().map(|_| ()).map_err(|error| error.to_string()));
    let ended = handshake.join().expect("the handshake does not panic");
    let disk = Disk::new(image?, name);
    ended?;
    // A queued request to acquire the disk would displace the process to which the VMM has reconnected.
    if has_hung_up(stream) {
        return Ok(());
    }
    let server = Server {
        disk,
        writable,
        index_prefix,
        replies: Arc::new(Replies {
            stream: stream.try_clone()?,
            sending: Mutex::default(),
            holds_writes: AtomicBool::default(),
            full_pause: Once::new(),
        }),
    };
    let unpin = || {
        let _removing = removing.lock();
        unpin()
    };
    thread::scope(|scope| {
        // The sender is dropped before the join, which makes the thread exit.
        let (_serving, ending) = channel();
        if writable {
            let (disk, unpin) = (&server.disk, &unpin);
            thread::Builder::new()
                .spawn_scoped(scope, move || flattening::run(disk, name, &ending, unpin))?;
        }
        server.run()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(kind: u16, at: u64, len: u32) -> io::Result<Request> {
        let head = [&REQUEST.to_be_bytes()[..], &[0; 2], &kind.to_be_bytes(), &[7; 8]].concat();
        let bytes = [&head[..], &at.to_be_bytes(), &len.to_be_bytes(), &[1; 512]].concat();
        Request::read(&mut &bytes[..])
    }

    #[test]
    fn the_handshake_reports_an_error_but_does_not_wait_for_ceph() {
        for (sent, expected) in [
            (Some(Ok(())), REP_INFO),
            (Some(Err("wrong key".to_owned())), REP_ERR_PLATFORM),
            (None, REP_INFO),
        ] {
            let ((mut vmm, served), (outcome, opened)) = (UnixStream::pair().unwrap(), channel());
            if let Some(sent) = sent {
                outcome.send(sent).unwrap();
            }
            end_handshake(&served, true, &opened, Duration::ZERO).unwrap();
            assert_eq!(take::<16>(&mut vmm).unwrap()[12..], expected.to_be_bytes());
            assert!(!has_hung_up(&served));
            drop(vmm);
            assert!(has_hung_up(&served));
        }
    }

    #[test]
    fn only_write_and_token_requests_have_a_payload() {
        assert_eq!(request(WRITE, 0, 512).unwrap().data, [1; 512]);
        assert_eq!(request(ACQUIRE, 0, TOKEN_BYTES).unwrap().data, [1; 16]);
        assert!(request(TRIM, 0, 1 << 30).unwrap().data.is_empty());
    }

    #[test]
    fn requests_beyond_the_limits_are_rejected() {
        let too_long = PAYLOAD_BYTES_MAX + 1;
        for (kind, at, len) in [
            (READ, 0, too_long),
            (WRITE, 0, too_long),
            (ACQUIRE, 0, 8),
            (GROW, u64::MAX, 0),
            (99, 0, 0),
        ] {
            assert_eq!(
                request(kind, at, len).unwrap_err().kind(),
                io::ErrorKind::InvalidData
            );
        }
    }
}
