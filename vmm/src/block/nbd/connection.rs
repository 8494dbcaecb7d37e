//! The requests in flight on one connection. Nothing here waits, so any thread may send or receive under the client's lock.
//!
//! Normally the client's thread waits for the socket and delivers the replies. While all requests come from one
//! [`Inbox`], its owner does so itself, which saves a wake-up for each reply.

use std::collections::{BTreeMap, VecDeque};
use std::io::{self, IoSlice, IoSliceMut};
use std::sync::mpsc::SyncSender;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Instant;

use nix::poll::PollFlags;
use tracing::warn;
use vmm_sys_util::eventfd::EventFd;

use super::pending::{PendingRequests, ProtocolError, Replies, Reply};
use super::stream::Stream;
use super::wire::{Command, Payload, REQUEST_BYTES};

/// Holds many small replies, so that one system call reads them.
const RECEIVE_BUFFER_BYTES: usize = 64 << 10;
/// Most requests in one system call. Each takes two of the kernel's 1024 vectors.
const SEND_REQUESTS_MAX: usize = 256;
/// An inbox's owner reads the replies after this many batches in a row were alone on the connection. Each change of the
/// reader costs a wake-up.
pub const LONE_BATCHES_MIN: u32 = 8;

/// Replies with their tags. `None`: the request must be repeated.
type TaggedReplies = VecDeque<(usize, Option<Reply>)>;

/// Collects the replies for a thread that has many requests in flight.
pub struct Inbox {
    replies: Mutex<TaggedReplies>,
    /// Written when another thread delivers to the empty inbox.
    pub event: EventFd,
}

impl Inbox {
    /// An empty inbox.
    pub fn new() -> io::Result<Self> {
        Ok(Self {
            replies: Mutex::default(),
            event: EventFd::new(libc::EFD_NONBLOCK | libc::EFD_CLOEXEC)?,
        })
    }

    /// The replies that were not fetched yet.
    pub fn replies(&self) -> MutexGuard<'_, TaggedReplies> {
        self.replies.lock().expect("no holder of this lock panics")
    }
}

/// The destination of a reply.
pub enum Recipient {
    /// A thread that waits for only this reply. The channel has room for it.
    Caller(SyncSender<Option<Reply>>),
    /// An inbox, and the request's tag.
    Inbox(Arc<Inbox>, usize),
}

impl Recipient {
    fn is(&self, other: &Arc<Inbox>) -> bool {
        matches!(self, Self::Inbox(inbox, _) if Arc::ptr_eq(inbox, other))
    }

    /// `own` is the calling thread's inbox.
    fn deliver(&self, reply: Option<Reply>, own: Option<&Arc<Inbox>>) {
        match self {
            // The caller may have given up.
            Self::Caller(caller) => drop(caller.try_send(reply)),
            Self::Inbox(inbox, tag) => {
                let mut replies = inbox.replies();
                let may_sleep = replies.is_empty() && !own.is_some_and(|own| self.is(own));
                replies.push_back((*tag, reply));
                drop(replies);
                if may_sleep && let Err(error) = inbox.event.write(1) {
                    warn!(%error, "a disk's queue cannot be woken");
                }
            }
        }
    }
}

struct Unsent {
    cookie: u64,
    head: [u8; REQUEST_BYTES],
    data: Option<Payload>,
}

impl Unsent {
    fn data(&self) -> &[u8] {
        self.data.as_ref().map_or(&[], |data| data.as_slice())
    }
}

/// A checked connection. Dropping it makes all recipients repeat their requests.
pub struct Connection {
    pub stream: Arc<Stream>,
    pending: PendingRequests,
    replies: Replies,
    buffer: Vec<u8>,
    /// By cookie, so oldest first; with the time at which the request counts as stalled.
    recipients: BTreeMap<u64, (Recipient, Option<Instant>)>,
    unsent: VecDeque<Unsent>,
    /// How much of the first of `unsent` the socket has accepted.
    sent_bytes: usize,
    lone_batches: u32,
}

impl Connection {
    /// A connection without requests.
    pub fn new(stream: Stream) -> Self {
        Self {
            stream: Arc::new(stream),
            pending: PendingRequests::default(),
            replies: Replies::default(),
            buffer: vec![0; RECEIVE_BUFFER_BYTES],
            recipients: BTreeMap::new(),
            unsent: VecDeque::new(),
            sent_bytes: 0,
            lone_batches: 0,
        }
    }

    /// Chooses the reader of the replies before requests are added for `inbox`. `None` chooses the client's thread.
    pub fn choose_reader(&mut self, inbox: Option<&Arc<Inbox>>) {
        let is_alone = inbox.is_some_and(|inbox| self.recipients.values().all(|(to, _)| to.is(inbox)));
        self.lone_batches = if is_alone {
            self.lone_batches.saturating_add(1)
        } else {
            0
        };
    }

    /// Whether the owner of `inbox` has to wait for the socket.
    pub fn is_read_by(&self, inbox: &Arc<Inbox>) -> bool {
        let oldest = self.recipients.values().next();
        self.lone_batches >= LONE_BATCHES_MIN && oldest.is_some_and(|(to, _)| to.is(inbox))
    }

    /// The events of the socket for which the client's thread has to wait.
    pub fn thread_events(&self) -> PollFlags {
        let mut events = PollFlags::from_bits_retain(libc::POLLRDHUP);
        events.set(PollFlags::POLLIN, self.lone_batches < LONE_BATCHES_MIN);
        events.set(PollFlags::POLLOUT, !self.unsent.is_empty());
        events
    }

    /// Adds a request for [`Self::send`], and returns its cookie.
    pub fn push(
        &mut self,
        command: Command,
        data: Option<Payload>,
        to: Recipient,
        stalls_at: Option<Instant>,
    ) -> u64 {
        let cookie = self.pending.begin(command.reads());
        let head = command.encode(cookie);
        self.recipients.insert(cookie, (to, stalls_at));
        self.unsent.push_back(Unsent { cookie, head, data });
        cookie
    }

    /// Sends what the socket accepts. After an error the connection is unusable.
    pub fn send(&mut self) -> io::Result<()> {
        if self.unsent.is_empty() {
            return Ok(());
        }
        let requests = self.unsent.iter().take(SEND_REQUESTS_MAX);
        let parts = requests.flat_map(|request| [&request.head[..], request.data()]);
        let mut parts: Vec<_> = parts.map(IoSlice::new).collect();
        let mut left = &mut parts[..];
        IoSlice::advance_slices(&mut left, self.sent_bytes);
        self.sent_bytes += self.stream.try_send(left)?;
        while let Some(first) = self.unsent.front()
            && let Some(rest) = self.sent_bytes.checked_sub(REQUEST_BYTES + first.data().len())
        {
            self.sent_bytes = rest;
            self.unsent.pop_front();
        }
        Ok(())
    }

    /// The cookie of the request of which only a part was sent.
    pub fn partly_sent(&self) -> Option<u64> {
        let first = self.unsent.front().filter(|_| self.sent_bytes > 0);
        first.map(|request| request.cookie)
    }

    /// Returns the requests with the chosen cookies to their recipients, if nothing of them was sent.
    pub fn withdraw(&mut self, is_chosen: impl Fn(u64) -> bool) {
        let partly_sent = self.partly_sent();
        self.unsent.retain(|&Unsent { cookie, .. }| {
            let stays = Some(cookie) == partly_sent || !is_chosen(cookie);
            if !stays && let Some((to, _)) = self.recipients.remove(&cookie) {
                self.pending.remove(cookie);
                to.deliver(None, None);
            }
            stays
        });
    }

    /// Reads once, and delivers the complete replies. `own` is the calling thread's inbox. After an error the connection is
    /// unusable.
    pub fn receive(&mut self, own: Option<&Arc<Inbox>>) -> io::Result<()> {
        let broken = |what: &str| io::Error::other(format!("its server {what}"));
        // The rest of a long reply goes directly into its final buffer.
        let mut parts = [self.replies.buffer(), &mut self.buffer[..]].map(IoSliceMut::new);
        let received = self.stream.try_receive(&mut parts)?;
        let mut bytes = received.min(parts[0].len());
        let mut rest = &self.buffer[..received - bytes];
        while bytes > 0 {
            let completed = self.replies.received(bytes, &mut self.pending);
            if let Some(cookie) = completed.map_err(|ProtocolError(what)| broken(&what))? {
                // Otherwise a server could make unsent requests pile up.
                if self.unsent.front().is_some_and(|first| first.cookie <= cookie) {
                    return Err(broken("answered a request before it had received it"));
                }
                if let Some((to, _)) = self.recipients.remove(&cookie) {
                    to.deliver(self.pending.take(cookie), own);
                }
            }
            bytes = io::Read::read(&mut rest, self.replies.buffer())?;
        }
        Ok(())
    }

    /// Whether an unanswered request counts as stalled at `time`.
    pub fn is_stalled_at(&self, time: Instant) -> bool {
        let first = self.recipients.values().find_map(|(_, stalls_at)| *stalls_at);
        first.is_some_and(|stalls_at| time >= stalls_at)
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.recipients
            .values()
            .for_each(|(to, _)| to.deliver(None, None));
    }
}
