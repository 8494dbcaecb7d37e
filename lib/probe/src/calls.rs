//! A service behind a vsock device that sends back what it gets, on one port: who is connected, what each is owed, and the packets of both.
//!
//! Source: Virtual I/O Device 1.2, 5.10. Bytes wait in a ring a connection, which is the driver's; here is only where in it. What came and was not
//! sent back yet is all that waits, so one counter says how much was taken and how much was sent.

/// The port that is listened on (RFC 862 has it for echoes).
pub const PORT: u32 = 7;
/// Connections at once.
pub const CALLS: usize = 4;
/// Bytes of each one's ring.
pub const RING: u32 = 8192;
/// Bytes of a packet's header.
pub const HEADER: usize = 44;

const HOST: u64 = 2;
const STREAM: u16 = 1;
const REQUEST: u16 = 1;
const RESPONSE: u16 = 2;
const RESET: u16 = 3;
const SHUTDOWN: u16 = 4;
const DATA: u16 = 5;
const CREDIT_UPDATE: u16 = 6;
const CREDIT_REQUEST: u16 = 7;
const NO_SEND: u32 = 2;
const NEITHER: u32 = 3;

/// Bytes in a connection's ring.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Span {
    /// Which connection's.
    pub call: usize,
    /// Where they begin; they go on at the ring's beginning.
    pub at: u32,
    /// How many.
    pub len: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Call {
    host_port: u32,
    /// Bytes that came, and that were sent back; counted without end.
    came: u32,
    sent: u32,
    host_room: u32,
    host_taken: u32,
    /// The host sends no more.
    host_finished: bool,
    /// The host was notified that the guest sends no more.
    guest_finished: bool,
    /// What it is owed beside bytes.
    owed: Option<u16>,
}

/// The service.
#[derive(Clone, Copy, Debug, Default)]
pub struct Calls {
    cid: u64,
    calls: [Option<Call>; CALLS],
    /// The guest's and the host's port of a packet that belongs to no connection and must be answered by a reset. One at a time: the host repeats a request.
    reset: Option<(u32, u32)>,
    turn: usize,
    /// Bytes sent back.
    pub echoed: u64,
    /// Packets that were answered by a reset.
    pub refused: u64,
}

fn word(header: &[u8; HEADER], at: usize) -> u32 {
    u32::from_le_bytes([header[at], header[at + 1], header[at + 2], header[at + 3]])
}

impl Calls {
    /// Nobody is connected. `cid`: the guest's number.
    #[must_use]
    pub fn new(cid: u64) -> Calls {
        Calls {
            cid,
            ..Calls::default()
        }
    }

    /// Connections that are there.
    #[must_use]
    pub fn open(&self) -> u64 {
        self.calls.iter().flatten().count() as u64
    }

    /// Follows a packet, with `follows` bytes after its header. Where they belong, if they are wanted.
    pub fn received(&mut self, header: &[u8; HEADER], follows: u32) -> Option<Span> {
        let (host_port, port) = (word(header, 16), word(header, 20));
        let (len, flags) = (word(header, 24), word(header, 32));
        let op = u16::from_le_bytes([header[30], header[31]]);
        let known =
            |call: &Option<Call>| port == PORT && call.is_some_and(|call| call.host_port == host_port);
        let Some(at) = self.calls.iter().position(known) else {
            let free = self.calls.iter().position(Option::is_none);
            match (op, free) {
                (RESET, _) => {}
                (REQUEST, Some(free)) if port == PORT => {
                    self.calls[free] = Some(Call {
                        host_port,
                        came: 0,
                        sent: 0,
                        host_room: word(header, 36),
                        host_taken: word(header, 40),
                        host_finished: false,
                        guest_finished: false,
                        owed: Some(RESPONSE),
                    });
                }
                _ => self.refuse(port, host_port),
            }
            return None;
        };
        let call = self.calls[at].as_mut()?;
        (call.host_room, call.host_taken) = (word(header, 36), word(header, 40));
        let room = RING - call.came.wrapping_sub(call.sent);
        match op {
            DATA if len <= room.min(follows) && !call.host_finished => {
                let begin = call.came % RING;
                call.came = call.came.wrapping_add(len);
                return Some(Span {
                    call: at,
                    at: begin,
                    len,
                });
            }
            SHUTDOWN if flags & NEITHER != NEITHER => call.host_finished |= flags & NO_SEND != 0,
            CREDIT_REQUEST if call.owed.is_none() => call.owed = Some(CREDIT_UPDATE),
            CREDIT_REQUEST | CREDIT_UPDATE => {}
            RESET => self.calls[at] = None,
            _ => {
                self.calls[at] = None;
                self.refuse(port, host_port);
            }
        }
        None
    }

    fn refuse(&mut self, port: u32, host_port: u32) {
        self.reset = Some((port, host_port));
        self.refused += 1;
    }

    /// The next packet to the host, with at most `max` bytes: its header, and which follow.
    pub fn next(&mut self, max: u32) -> Option<([u8; HEADER], Span)> {
        if let Some((port, host_port)) = self.reset.take() {
            let header = self.header((port, host_port), RESET, [0; 4]);
            return Some((header, Span::default()));
        }
        let turn = self.turn;
        (1..=CALLS).find_map(|ahead| {
            let at = (turn + ahead) % CALLS;
            let mut call = self.calls[at]?;
            let begin = call.sent % RING;
            let (op, len) = call.due(max)?;
            self.calls[at] = Some(call);
            self.turn = at;
            self.echoed += u64::from(len);
            let flags = if op == SHUTDOWN { NEITHER } else { 0 };
            let header = self.header((PORT, call.host_port), op, [len, flags, RING, call.sent]);
            let span = Span {
                call: at,
                at: begin,
                len,
            };
            Some((header, span))
        })
    }

    fn header(
        &self,
        (port, host_port): (u32, u32),
        op: u16,
        [len, flags, room, taken]: [u32; 4],
    ) -> [u8; HEADER] {
        let mut header = [0; HEADER];
        header[..8].copy_from_slice(&self.cid.to_le_bytes());
        header[8..16].copy_from_slice(&HOST.to_le_bytes());
        header[28..30].copy_from_slice(&STREAM.to_le_bytes());
        header[30..32].copy_from_slice(&op.to_le_bytes());
        for (at, word) in [
            (16, port),
            (20, host_port),
            (24, len),
            (32, flags),
            (36, room),
            (40, taken),
        ] {
            header[at..at + 4].copy_from_slice(&word.to_le_bytes());
        }
        header
    }
}

impl Call {
    /// What is next, and how many bytes.
    fn due(&mut self, max: u32) -> Option<(u16, u32)> {
        if let Some(op) = self.owed.take() {
            return Some((op, 0));
        }
        let in_flight = self.sent.wrapping_sub(self.host_taken);
        let waiting = self.came.wrapping_sub(self.sent);
        let len = waiting.min(self.host_room.saturating_sub(in_flight)).min(max);
        if len > 0 {
            self.sent = self.sent.wrapping_add(len);
            return Some((DATA, len));
        }
        // The host answers it by a reset, which ends it here.
        let ends = self.host_finished && waiting == 0 && !self.guest_finished;
        self.guest_finished |= ends;
        ends.then_some((SHUTDOWN, 0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A packet of the host's.
    fn packet(host_port: u32, port: u32, op: u16, [len, flags, room, taken]: [u32; 4]) -> [u8; HEADER] {
        let mut header = Calls::new(3).header((host_port, port), op, [len, flags, room, taken]);
        header[..16].copy_from_slice(&[2, 0, 0, 0, 0, 0, 0, 0, 3, 0, 0, 0, 0, 0, 0, 0]);
        header
    }

    fn summary(sent: Option<([u8; HEADER], Span)>) -> Option<(u16, u32, Span)> {
        let (header, span) = sent?;
        assert_eq!(header[..16], [3, 0, 0, 0, 0, 0, 0, 0, 2, 0, 0, 0, 0, 0, 0, 0]);
        Some((
            u16::from_le_bytes([header[30], header[31]]),
            word(&header, 32),
            span,
        ))
    }

    #[test]
    fn bytes_come_back_as_far_as_the_host_has_room_and_the_end_after_them() {
        let mut calls = Calls::new(3);
        assert_eq!(
            calls.received(&packet(1024, PORT, REQUEST, [0, 0, 100, 0]), 0),
            None
        );
        assert_eq!(summary(calls.next(60)).map(|packet| packet.0), Some(RESPONSE));
        let span = |at, len| Span { call: 0, at, len };
        let data = packet(1024, PORT, DATA, [150, 0, 100, 0]);
        assert_eq!(calls.received(&data, 150), Some(span(0, 150)));
        calls.received(&packet(1024, PORT, SHUTDOWN, [0, NO_SEND, 100, 0]), 0);
        assert_eq!(summary(calls.next(60)), Some((DATA, 0, span(0, 60))));
        assert_eq!(summary(calls.next(60)), Some((DATA, 0, span(60, 40))));
        assert_eq!(calls.next(60), None, "the host has no room");
        calls.received(&packet(1024, PORT, CREDIT_UPDATE, [0, 0, 100, 100]), 0);
        assert_eq!(summary(calls.next(60)), Some((DATA, 0, span(100, 50))));
        assert_eq!(
            summary(calls.next(60)).map(|packet| (packet.0, packet.1)),
            Some((SHUTDOWN, NEITHER))
        );
        assert_eq!((calls.next(60), calls.open(), calls.echoed), (None, 1, 150));
        calls.received(&packet(1024, PORT, RESET, [0; 4]), 0);
        assert_eq!((calls.next(60), calls.open()), (None, 0));
    }

    #[test]
    fn what_is_of_no_connection_is_reset_and_so_is_one_too_many() {
        let mut calls = Calls::new(3);
        for (host_port, port, op) in [(1, 8, REQUEST), (1, PORT, DATA), (1, PORT, SHUTDOWN)] {
            calls.received(&packet(host_port, port, op, [0; 4]), 0);
            assert_eq!(summary(calls.next(9)).map(|packet| packet.0), Some(RESET));
        }
        calls.received(&packet(1, PORT, RESET, [0; 4]), 0);
        assert_eq!(calls.next(9), None);
        for host_port in 0..=CALLS as u32 {
            calls.received(&packet(host_port, PORT, REQUEST, [0; 4]), 0);
        }
        assert_eq!((calls.open(), calls.refused), (CALLS as u64, 4));
        // More than its ring has room for.
        calls.received(&packet(0, PORT, DATA, [RING + 1, 0, 0, 0]), RING + 1);
        assert_eq!((calls.open(), calls.refused), (CALLS as u64 - 1, 5));
    }
}
