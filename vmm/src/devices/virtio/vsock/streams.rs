//! The connections from the host to ports of the guest (5.10.6), each a byte stream in both directions. Pure.
//!
//! ```text
//!   connect ─► Connecting ─ REQUEST out ─► RequestSent ─ RESPONSE in ─► Open ─ both sides have finished, RST, a violation ─► Closed ─ close ─► gone
//!                                             └── RST in ──────────────────────────────────────────────────────────────────┘
//! ```
//!
//! Either side announces its buffer space and how much it has read (credit), and the other never sends more than
//! fits. So the buffered data is limited, however slowly a side reads, and no connection waits for another. The guest
//! is untrusted: a packet that violates the protocol ends its connection, one without a connection is answered by
//! RST, and so is each connection request of the guest: it cannot reach its host.
//!
//! [`Streams::lost`] returns the connections that the guest will miss after a migration.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Bound::{Excluded, Unbounded};

use super::packet::{Header, NEITHER, NO_RECEIVE, NO_SEND, Op, PortPair};

/// Most bytes buffered in each direction of a connection.
pub const BUFFER_BYTES: usize = BUFFER_BYTES_U32 as usize;
/// The same, as announced to the guest.
const BUFFER_BYTES_U32: u32 = 64 << 10;
/// Most connections at the same time.
pub const STREAMS_MAX: usize = 64;
/// Most resets that wait for buffers of the guest: as many as its queue holds packets that need one. Further ones are
/// not sent.
pub const RESETS_MAX: usize = 256;
/// Most connections that a guest may miss after a migration.
pub const LOST_MAX: usize = STREAMS_MAX + RESETS_MAX;
/// The host's first port: a service may treat lower ones as privileged.
const PORT_FIRST: u32 = 1024;
/// The host's last port; the next number means any port.
const PORT_LAST: u32 = u32::MAX - 1;

/// Why a connection is closed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CloseReason {
    /// Both sides have finished.
    Closed,
    /// No socket listens on the port.
    Refused,
    /// The guest reset it, or violated the protocol.
    Reset,
    /// The guest's driver has reset the device, or violated the device's protocol.
    DriverGone,
    /// The VM continues in another VMM.
    Moved,
    /// The VM has ended.
    Stopped,
}

/// The result of reading from the guest.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ReadResult {
    /// Data.
    Bytes(Vec<u8>),
    /// The guest sends no more; data sent to it may still arrive. Returned once.
    Finished,
    /// The connection is closed.
    Closed(CloseReason),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    Connecting,
    RequestSent,
    Open,
    Closed(CloseReason),
}

#[derive(Debug)]
struct Stream {
    stage: Stage,
    to_guest: VecDeque<u8>,
    from_guest: VecDeque<u8>,
    /// Bytes sent to the guest, its announced buffer space, and what it has read of it; wrapping counters.
    sent: u32,
    guest_room: u32,
    guest_taken: u32,
    /// Bytes read by the client, and how much of that was reported to the guest.
    taken: u32,
    taken_reported: u32,
    /// The guest must be told about free space here, and asked about its own. The latter is requested once each time
    /// it has none.
    credit_update_due: bool,
    credit_requested: bool,
    /// The client has finished sending; the guest has finished sending, and the client was told.
    finished: bool,
    guest_finished: bool,
    finish_read: bool,
    /// Flags of the last [`Op::Shutdown`] that the guest was sent.
    shutdown_sent: u32,
}

impl Stream {
    fn new() -> Self {
        Self {
            stage: Stage::Connecting,
            to_guest: VecDeque::new(),
            from_guest: VecDeque::new(),
            sent: 0,
            guest_room: 0,
            guest_taken: 0,
            taken: 0,
            taken_reported: 0,
            credit_update_due: false,
            credit_requested: false,
            finished: false,
            guest_finished: false,
            finish_read: false,
            shutdown_sent: 0,
        }
    }

    /// Free buffer space of the guest, bytes.
    fn credit(&self) -> u32 {
        let in_flight = self.sent.wrapping_sub(self.guest_taken);
        self.guest_room.saturating_sub(in_flight)
    }

    /// The shutdown flags that the guest should have received.
    fn shutdown_due(&self) -> u32 {
        match (self.finished && self.to_guest.is_empty(), self.guest_finished) {
            (true, true) => NEITHER,
            (true, false) => NO_SEND,
            _ => 0,
        }
    }

    /// The next packet for the guest.
    fn next_op(&self) -> Option<Op> {
        match self.stage {
            Stage::Connecting => Some(Op::Request),
            Stage::RequestSent | Stage::Closed(_) => None,
            Stage::Open if !self.to_guest.is_empty() && self.credit() > 0 => Some(Op::Data),
            Stage::Open if self.credit_update_due => Some(Op::CreditUpdate),
            Stage::Open if !self.to_guest.is_empty() && !self.credit_requested => Some(Op::CreditRequest),
            Stage::Open => (self.shutdown_due() != self.shutdown_sent).then_some(Op::Shutdown),
        }
    }

    /// Creates this packet, with at most `max` bytes.
    fn packet(&mut self, pair: PortPair, op: Op, max: usize) -> (Header, Vec<u8>) {
        let (mut data, mut flags) = (Vec::new(), 0);
        match op {
            Op::Request => self.stage = Stage::RequestSent,
            Op::Data => {
                let credit = usize::try_from(self.credit()).unwrap_or(usize::MAX);
                let len = max.min(credit).min(self.to_guest.len());
                data.extend(self.to_guest.drain(..len));
                self.sent = self.sent.wrapping_add(length_u32(len));
            }
            Op::CreditRequest => self.credit_requested = true,
            Op::Shutdown => {
                flags = self.shutdown_due();
                self.shutdown_sent = flags;
                if flags == NEITHER {
                    self.stage = Stage::Closed(CloseReason::Closed);
                }
            }
            Op::Response | Op::Reset | Op::CreditUpdate => {}
        }
        // Each packet contains the credit.
        (self.taken_reported, self.credit_update_due) = (self.taken, false);
        let header = Header {
            pair,
            op: Some(op),
            len: length_u32(data.len()),
            flags,
            room: BUFFER_BYTES_U32,
            taken: self.taken,
        };
        (header, data)
    }

    /// Processes a packet of the guest; an error closes the connection.
    fn on_packet(&mut self, header: &Header, data: &[u8]) -> Result<(), CloseReason> {
        (self.guest_room, self.guest_taken) = (header.room, header.taken);
        if self.credit() > 0 {
            self.credit_requested = false;
        }
        match (self.stage, header.op) {
            (Stage::RequestSent, Some(Op::Response)) => self.stage = Stage::Open,
            (Stage::RequestSent, Some(Op::Reset)) => return Err(CloseReason::Refused),
            (Stage::Open, Some(Op::Data)) if !self.guest_finished => {
                let whole = header.len == length_u32(data.len());
                if !whole || data.len() > BUFFER_BYTES - self.from_guest.len() {
                    return Err(CloseReason::Reset);
                }
                self.from_guest.extend(data);
            }
            (Stage::Open, Some(Op::Shutdown)) => {
                self.guest_finished |= header.flags & NO_SEND != 0;
                if header.flags & NO_RECEIVE != 0 {
                    self.to_guest.clear();
                    self.finished = true;
                    if self.guest_finished {
                        return Err(CloseReason::Closed);
                    }
                }
            }
            (Stage::Open, Some(Op::CreditUpdate)) => {}
            (Stage::Open, Some(Op::CreditRequest)) => self.credit_update_due = true,
            _ => return Err(CloseReason::Reset),
        }
        Ok(())
    }

    fn end(&mut self, reason: CloseReason) {
        if !self.is_closed() {
            self.stage = Stage::Closed(reason);
            self.to_guest.clear();
        }
    }

    fn is_closed(&self) -> bool {
        matches!(self.stage, Stage::Closed(_))
    }
}

/// Converts a length that is within the limits here.
fn length_u32(len: usize) -> u32 {
    u32::try_from(len).unwrap_or(u32::MAX)
}

/// All connections of a device.
#[derive(Debug)]
pub struct Streams {
    streams: BTreeMap<PortPair, Stream>,
    /// Connections that do not exist here, and for which the guest has to get an RST.
    resets: VecDeque<PortPair>,
    /// The connection served last, so that none starves the others.
    last_served: PortPair,
    next_port: u32,
}

impl Default for Streams {
    fn default() -> Self {
        Self {
            streams: BTreeMap::new(),
            resets: VecDeque::new(),
            last_served: PortPair::default(),
            next_port: PORT_FIRST,
        }
    }
}

impl Streams {
    /// Without connections, for a restored guest that may still have those in `lost`.
    pub fn saved(lost: &BTreeSet<PortPair>, next_port: u32) -> Result<Self, String> {
        if lost.len() > LOST_MAX || !(PORT_FIRST..=PORT_LAST).contains(&next_port) {
            return Err(format!(
                "the saved vsock device has {} connections and the next port {next_port}, expected at \
                 most {LOST_MAX} and a port in {PORT_FIRST}..={PORT_LAST}",
                lost.len()
            ));
        }
        Ok(Self {
            resets: lost.iter().copied().collect(),
            next_port,
            ..Self::default()
        })
    }

    /// The connections that the guest may have open or pending, and that have to be reset if it continues in another
    /// VMM.
    pub fn lost(&self) -> BTreeSet<PortPair> {
        let known = |stream: &Stream| matches!(stream.stage, Stage::RequestSent | Stage::Open);
        let open = self.streams.iter().filter(|(_, stream)| known(stream));
        open.map(|(pair, _)| *pair)
            .chain(self.resets.iter().copied())
            .collect()
    }

    /// The host port of the next connection. It is saved too: the guest may still know earlier ports.
    pub fn next_port(&self) -> u32 {
        self.next_port
    }

    /// A new connection to this port of the guest. `None`: there are too many.
    pub fn connect(&mut self, guest: u32) -> Option<PortPair> {
        if self.streams.len() >= STREAMS_MAX {
            return None;
        }
        loop {
            let pair = PortPair {
                host: self.next_port,
                guest,
            };
            self.next_port = if pair.host == PORT_LAST {
                PORT_FIRST
            } else {
                pair.host + 1
            };
            if let Entry::Vacant(free) = self.streams.entry(pair) {
                free.insert(Stream::new());
                return Some(pair);
            }
        }
    }

    /// Whether the guest has accepted the connection. None: it has not answered yet.
    pub fn opened(&self, pair: PortPair) -> Option<Result<(), CloseReason>> {
        match self.streams.get(&pair)?.stage {
            Stage::Connecting | Stage::RequestSent => None,
            Stage::Open => Some(Ok(())),
            Stage::Closed(reason) => Some(Err(reason)),
        }
    }

    /// Queues as much of `bytes` for the guest as fits, and returns how much. None: it accepts nothing any more.
    pub fn send(&mut self, pair: PortPair, bytes: &[u8]) -> Option<usize> {
        let stream = self.streams.get_mut(&pair);
        let stream = stream.filter(|stream| !stream.finished && !stream.is_closed())?;
        let fits = bytes.len().min(BUFFER_BYTES - stream.to_guest.len());
        stream.to_guest.extend(&bytes[..fits]);
        Some(fits)
    }

    /// The client has finished sending: the guest is told once it has received everything.
    pub fn finish(&mut self, pair: PortPair) {
        if let Some(stream) = self.streams.get_mut(&pair) {
            stream.finished = true;
        }
    }

    /// Returns the next data from the guest, at most `max` bytes. `None`: there is nothing yet.
    pub fn read(&mut self, pair: PortPair, max: usize) -> Option<ReadResult> {
        let stream = self.streams.get_mut(&pair)?;
        if !stream.from_guest.is_empty() {
            let len = max.min(stream.from_guest.len());
            let bytes = stream.from_guest.drain(..len).collect();
            stream.taken = stream.taken.wrapping_add(length_u32(len));
            // Not for every byte, but before the guest has to wait for it.
            stream.credit_update_due |=
                stream.taken.wrapping_sub(stream.taken_reported) >= BUFFER_BYTES_U32 / 2;
            return Some(ReadResult::Bytes(bytes));
        }
        let finished = stream.guest_finished || stream.stage == Stage::Closed(CloseReason::Closed);
        if finished && !std::mem::replace(&mut stream.finish_read, true) {
            return Some(ReadResult::Finished);
        }
        match stream.stage {
            Stage::Closed(reason) => Some(ReadResult::Closed(reason)),
            _ => None,
        }
    }

    /// The client has closed the connection. Data that was not delivered yet is dropped.
    pub fn close(&mut self, pair: PortPair) {
        // Also a connection that the guest does not know yet: a packet that was announced is never withdrawn.
        if self
            .streams
            .remove(&pair)
            .is_some_and(|stream| !stream.is_closed())
        {
            self.reset(pair);
        }
    }

    fn reset(&mut self, pair: PortPair) {
        if self.resets.len() < RESETS_MAX {
            self.resets.push_back(pair);
        }
    }

    /// Processes a packet of the guest. `data`: the bytes after the header; empty if they are more than any buffer
    /// holds.
    pub fn received(&mut self, header: &Header, data: &[u8]) {
        let stream = self.streams.get_mut(&header.pair);
        let ended = match stream.filter(|stream| !stream.is_closed()) {
            Some(stream) => stream
                .on_packet(header, data)
                .map_err(|reason| stream.end(reason))
                .is_err(),
            None => true,
        };
        // A packet that ends a connection, or belongs to none, is answered by an RST, except an RST itself.
        if ended && header.op != Some(Op::Reset) {
            self.reset(header.pair);
        }
    }

    fn next_due(&self) -> Option<(PortPair, Op)> {
        let after = self.streams.range((Excluded(self.last_served), Unbounded));
        let mut all = after.chain(self.streams.range(..=self.last_served));
        all.find_map(|(pair, stream)| Some((*pair, stream.next_op()?)))
    }

    /// Whether there is a packet for the guest.
    pub fn has_packets(&self) -> bool {
        !self.resets.is_empty() || self.next_due().is_some()
    }

    /// The next packet for the guest, with at most `max` bytes after its header.
    pub fn packet(&mut self, max: usize) -> Option<(Header, Vec<u8>)> {
        if let Some(pair) = self.resets.pop_front() {
            return Some((Header::reset(pair), Vec::new()));
        }
        let (pair, op) = self.next_due()?;
        self.last_served = pair;
        let stream = self.streams.get_mut(&pair)?;
        Some(stream.packet(pair, op, max))
    }

    /// Closes all connections without notifying the guest.
    pub fn end_all(&mut self, reason: CloseReason) {
        self.resets.clear();
        self.streams.values_mut().for_each(|stream| stream.end(reason));
    }
}
