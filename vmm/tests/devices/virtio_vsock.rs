//! A vsock device against a driver without a guest: connections that begin, carry and end, over moves too, and every way to break the rules.

use std::collections::VecDeque;
use std::pin::pin;
use std::task::{Context, Poll, Waker};

use drover_proto::Code;
use drover_vmm::devices::pci::PciDevice;
use drover_vmm::devices::pci::bus::Bus;
use drover_vmm::devices::saved::{self, SavedDevice, SavedPci};
use drover_vmm::devices::virtio::transport::status;
use drover_vmm::devices::virtio::vsock::connection::Connection;
use drover_vmm::devices::virtio::vsock::packet::{
    HEADER_BYTES, Header, NEITHER, NO_RECEIVE, NO_SEND, Op, PortPair,
};
use drover_vmm::devices::virtio::vsock::streams::{
    BUFFER_BYTES, CloseReason, LOST_MAX, RESETS_MAX, ReadResult, STREAMS_MAX, Streams,
};
use proptest::prelude::*;

use crate::driver::{DATA, MEMORY_BYTES, Part, SIZE};
use crate::malformed::{Malformed, garbage};
use crate::vsock;
use crate::vsock::{EVENTS, GOES, Vsocked, packet};

const ROOM: u32 = 4096;

/// What is there without waiting.
fn now<T>(future: impl Future<Output = T>) -> Option<T> {
    match pin!(future).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(made) => Some(made),
        Poll::Pending => None,
    }
}

fn heard(connection: &Connection) -> Option<ReadResult> {
    now(connection.read(usize::MAX))
}

fn bytes(bytes: &[u8]) -> Option<ReadResult> {
    Some(ReadResult::Bytes(bytes.to_vec()))
}

/// A connection to port 22 that the guest has taken on.
fn connected(made: &mut Vsocked) -> (Connection, PortPair) {
    let connection = made.vsock.connect(22).unwrap();
    let (header, _) = made.comes(100).unwrap();
    assert_eq!((header.op, header.pair.guest), (Some(Op::Request), 22));
    made.goes(packet(header.pair, Op::Response, [0, 0, ROOM, 0]), &[]);
    assert_eq!(now(connection.opened()), Some(Ok(())));
    (connection, header.pair)
}

fn needs_reset(made: &Vsocked) -> bool {
    made.rig.status() & status::NEEDS_RESET != 0
}

#[test]
fn it_has_the_standards_number_three_queues_and_one_cid() {
    let made = Vsocked::driven();
    assert_eq!(made.rig.offered(), 1 << 32 | 1 << 29 | 1 << 28);
    let mut id = [0; 4];
    made.rig.device.config_read(0, &mut id);
    assert_eq!(id, [0xf4, 0x1a, 0x53, 0x10]);
    let mut config = [0xee; 12];
    made.rig.device.bar_read(0, 0x2000, &mut config);
    assert_eq!(config, [3, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0]);
    let mut byte = [0xee];
    made.rig.device.bar_read(0, 0x2001, &mut byte);
    assert_eq!(byte, [0]);
}

#[test]
fn bytes_go_both_ways_and_each_side_ends_by_itself() {
    let mut made = Vsocked::driven();
    let (connection, pair) = connected(&mut made);
    assert_eq!(now(connection.send(b"hello, guest")), Some(true));
    // As much as a buffer holds.
    let (header, data) = made.comes(HEADER_BYTES as u32 + 5).unwrap();
    assert_eq!((header.op, data), (Some(Op::Data), b"hello".to_vec()));
    assert_eq!(made.comes(100).unwrap().1, b", guest");
    assert_eq!(heard(&connection), None);
    made.goes(packet(pair, Op::Data, [10, 0, ROOM, 12]), b"hello, you");
    assert_eq!(heard(&connection), bytes(b"hello, you"));
    connection.finish();
    let (header, _) = made.comes(100).unwrap();
    assert_eq!((header.op, header.flags), (Some(Op::Shutdown), NO_SEND));
    assert_eq!(now(connection.send(b"more")), Some(false));
    // The guest goes on, and ends later.
    made.goes(packet(pair, Op::Data, [3, 0, ROOM, 12]), b"bye");
    made.goes(packet(pair, Op::Shutdown, [0, NO_SEND, ROOM, 12]), &[]);
    assert_eq!(heard(&connection), bytes(b"bye"));
    assert_eq!(heard(&connection), Some(ReadResult::Finished));
    assert_eq!(
        heard(&connection),
        None,
        "the guest is to hear that nothing follows"
    );
    let (header, _) = made.comes(100).unwrap();
    assert_eq!((header.op, header.flags), (Some(Op::Shutdown), NEITHER));
    assert_eq!(heard(&connection), Some(ReadResult::Closed(CloseReason::Closed)));
    // Its answer to that is of no connection any more.
    made.goes(packet(pair, Op::Reset, [0; 4]), &[]);
    drop(connection);
    assert_eq!(made.comes(100), None);
}

#[test]
fn a_guest_that_closes_ends_it_well_and_is_told_that_it_did() {
    let mut made = Vsocked::driven();
    let (connection, pair) = connected(&mut made);
    now(connection.send(b"nobody reads this")).unwrap();
    made.goes(packet(pair, Op::Data, [3, 0, ROOM, 0]), b"bye");
    made.goes(packet(pair, Op::Shutdown, [0, NEITHER, ROOM, 0]), &[]);
    assert_eq!(made.comes(100).unwrap().0, Header::reset(pair));
    let all = [
        bytes(b"bye"),
        Some(ReadResult::Finished),
        Some(ReadResult::Closed(CloseReason::Closed)),
    ];
    assert_eq!([(); 3].map(|()| heard(&connection)), all);
}

#[test]
fn a_port_that_nobody_listens_on_is_refused_and_a_client_that_goes_resets_its_own() {
    let mut made = Vsocked::driven();
    let refused = made.vsock.connect(23).unwrap();
    let pair = made.comes(100).unwrap().0.pair;
    assert!(now(refused.opened()).is_none());
    made.goes(packet(pair, Op::Reset, [0; 4]), &[]);
    assert_eq!(now(refused.opened()).unwrap().unwrap_err().code, Code::PortClosed);
    drop(refused);
    assert_eq!(made.comes(100), None, "it knows");
    let (connection, pair) = connected(&mut made);
    now(connection.send(b"lost with its client")).unwrap();
    drop(connection);
    assert_eq!(made.comes(100).unwrap().0, Header::reset(pair));
    assert_eq!(made.comes(100), None);
}

#[test]
fn the_guest_reaches_nothing_of_its_host() {
    let mut made = Vsocked::driven();
    let pair = PortPair {
        host: 22,
        guest: 1025,
    };
    for op in [
        Op::Request,
        Op::Response,
        Op::Shutdown,
        Op::Data,
        Op::CreditRequest,
    ] {
        made.goes(packet(pair, op, [0, 0, ROOM, 0]), &[]);
        assert_eq!(made.comes(100).unwrap().0, Header::reset(pair), "{op:?}");
        assert_eq!(made.comes(100), None);
        made.start();
    }
    made.goes(packet(pair, Op::Reset, [0; 4]), &[]);
    assert_eq!(made.comes(100), None, "resets are not answered");
}

#[test]
fn the_buffers_for_events_are_never_taken() {
    let mut made = Vsocked::driven();
    for first in 0..8 {
        made.events.submit(&made.rig, first, &[(EVENTS, 8, true)]);
    }
    assert_eq!(made.rig.run(), 0);
    let (connection, _) = connected(&mut made);
    let mut target = made.moved();
    assert_eq!(target.rig.run(), 0);
    drop(connection);
    assert_eq!(target.events.used(&target.rig), []);
    assert!(!needs_reset(&made) && !needs_reset(&target));
}

#[test]
fn after_a_move_the_guest_is_told_of_each_connection_once_and_those_of_the_source_go_on_if_it_is_aborted() {
    let mut made = Vsocked::driven();
    let (one, first) = connected(&mut made);
    let (two, second) = connected(&mut made);
    let asked = made.vsock.connect(23).unwrap();
    let third = made.comes(100).unwrap().0.pair;
    // The guest has not heard of this one, and is not to.
    let unheard = made.vsock.connect(24).unwrap();
    now(one.send(b"on its way")).unwrap();

    let mut target = made.moved();
    let resets = [(); 4].map(|()| target.comes(100).map(|(header, _)| header));
    assert_eq!(
        resets,
        [
            Some(Header::reset(first)),
            Some(Header::reset(second)),
            Some(Header::reset(third)),
            None
        ]
    );
    // Ports are not used again, whatever the guest still knows of them.
    let next = target.vsock.connect(22).unwrap();
    let pair = target.comes(100).unwrap().0.pair;
    assert!(pair.host > third.host + 1, "{pair:?}");
    drop(next);

    let mut all = Vec::new();
    while let Some((header, data)) = made.comes(100) {
        all.push((header.op.unwrap(), data));
    }
    all.sort_by_key(|(_, data)| data.len());
    assert_eq!(all, [(Op::Request, vec![]), (Op::Data, b"on its way".to_vec())]);
    made.vsock.end_all(CloseReason::Moved);
    for connection in [one, two, asked, unheard] {
        assert_eq!(heard(&connection), Some(ReadResult::Closed(CloseReason::Moved)));
        assert_eq!(connection.fault(CloseReason::Moved).code, Code::VmMoved);
    }
}

#[test]
fn while_the_vm_stands_nothing_comes_or_goes_and_nothing_is_lost() {
    let mut made = Vsocked::driven();
    let (connection, pair) = connected(&mut made);
    made.rig.gate.close(false);
    assert_eq!(now(connection.send(b"later")), Some(true));
    made.offer(packet(pair, Op::Data, [5, 0, ROOM, 0]), b"later");
    assert_eq!((made.comes(100), heard(&connection)), (None, None));
    made.rig.gate.open(u64::MAX).unwrap();
    assert_eq!(made.comes(100).unwrap().1, b"later");
    assert_eq!(heard(&connection), bytes(b"later"));
}

/// What the driver does ends a connection for which a byte waits, and the device works again after a reset. A packet with 9 bytes is at [`GOES`].
fn assert_broken(what: &str, break_rule: impl FnOnce(&mut Vsocked)) {
    let mut made = Vsocked::driven();
    let (connection, pair) = connected(&mut made);
    now(connection.send(b"x")).unwrap();
    made.rig.write(
        GOES,
        &vsock::turned(packet(pair, Op::Data, [9, 0, ROOM, 0]).to_guest()),
    );
    break_rule(&mut made);
    made.rig.run();
    assert!(needs_reset(&made), "{what}");
    assert_eq!(
        heard(&connection),
        Some(ReadResult::Closed(CloseReason::DriverGone)),
        "{what}"
    );
    made.start();
    drop(connection);
    assert_eq!(made.comes(100), None, "{what}: the next driver hears of it");
    connected(&mut made);
}

#[test]
fn a_reset_of_the_device_ends_all_and_so_does_a_broken_rule() {
    let far = MEMORY_BYTES - 4;
    let header = HEADER_BYTES as u32;
    let cases: [(&str, bool, &[Part]); 7] = [
        ("a packet to be written", false, &[(GOES, header, true)]),
        (
            "a packet to be written too",
            false,
            &[(GOES, header, false), (GOES, 8, true)],
        ),
        ("half a header", false, &[(GOES, header - 1, false)]),
        ("less than its header says", false, &[(GOES, header + 8, false)]),
        (
            "a packet beyond memory",
            false,
            &[(GOES, header, false), (far, 8, false)],
        ),
        ("no room for a byte", true, &[(DATA, header, true)]),
        ("a buffer to be read", true, &[(DATA, 100, false)]),
    ];
    for (what, comes, parts) in cases {
        assert_broken(what, |made| {
            let ring = if comes {
                &mut made.receive
            } else {
                &mut made.transmit
            };
            ring.submit(&made.rig, 0, parts);
        });
    }
}

#[test]
fn loops_and_indexes_out_of_range_break_it_in_either_queue_and_not_among_the_buffers_for_events() {
    let packet_bytes = HEADER_BYTES as u32 + 9;
    for what in Malformed::ALL {
        assert_broken(&format!("{what:?} where it writes"), |made| {
            what.offer(&made.rig, &mut made.receive, &[(DATA, 100, true)]);
        });
        assert_broken(&format!("{what:?} where it reads"), |made| {
            what.offer(&made.rig, &mut made.transmit, &[(GOES, packet_bytes, false)]);
        });
    }
    let mut made = Vsocked::driven();
    Malformed::Loop.offer(&made.rig, &mut made.events, &[(EVENTS, 8, true)]);
    connected(&mut made);
    assert!(!needs_reset(&made), "it looks at what it never takes");
}

#[test]
fn a_packet_that_breaks_a_connections_rules_ends_that_one_alone() {
    let too_much = u32::try_from(BUFFER_BYTES).unwrap() + 1;
    for (what, header) in [
        ("more than it has room for", |pair| {
            packet(pair, Op::Data, [u32::MAX, 0, ROOM, 0])
        }),
        ("asked for again", |pair| {
            packet(pair, Op::Request, [0, 0, ROOM, 0])
        }),
        ("taken on again", |pair| {
            packet(pair, Op::Response, [0, 0, ROOM, 0])
        }),
        ("of no kind", |pair| Header {
            op: None,
            ..packet(pair, Op::Data, [0, 0, ROOM, 0])
        }),
    ] as [(&str, fn(PortPair) -> Header); 4]
    {
        let mut made = Vsocked::driven();
        let (broken, pair) = connected(&mut made);
        let (other, _) = connected(&mut made);
        made.goes(header(pair), &[]);
        assert_eq!(
            heard(&broken),
            Some(ReadResult::Closed(CloseReason::Reset)),
            "{what}"
        );
        assert_eq!(made.comes(100).unwrap().0, Header::reset(pair), "{what}");
        assert_eq!(heard(&other), None, "{what}");
    }
    let mut made = Vsocked::driven();
    let (connection, pair) = connected(&mut made);
    let half = vec![7; BUFFER_BYTES / 2];
    let len = too_much / 2;
    for _ in 0..2 {
        made.goes(packet(pair, Op::Data, [len, 0, ROOM, 0]), &half);
    }
    made.goes(packet(pair, Op::Data, [1, 0, ROOM, 0]), b"x");
    // What fitted is heard all the same.
    assert_eq!(heard(&connection), Some(ReadResult::Bytes(vec![7; BUFFER_BYTES])));
    assert_eq!(heard(&connection), Some(ReadResult::Closed(CloseReason::Reset)));
}

#[test]
fn what_waits_is_bounded_in_number_and_size() {
    let made = Vsocked::driven();
    let all: Vec<_> = (0..STREAMS_MAX)
        .map(|_| made.vsock.connect(22).unwrap())
        .collect();
    assert_eq!(made.vsock.connect(22).err().unwrap().code, Code::DeviceBusy);
    drop(all);
    let mut streams = Streams::default();
    for guest in 0..10_000 {
        streams.received(
            &packet(PortPair { host: 22, guest }, Op::Request, [0, 0, ROOM, 0]),
            &[],
        );
    }
    assert_eq!(std::iter::from_fn(|| streams.packet(9)).count(), RESETS_MAX);
    let pair = streams.connect(22).unwrap();
    assert_eq!(streams.send(pair, &vec![0; BUFFER_BYTES + 1]), Some(BUFFER_BYTES));
    assert_eq!(streams.send(pair, b"x"), Some(0));
}

#[test]
fn a_saved_device_is_bounded_and_of_its_kind() {
    let mut made = Vsocked::driven();
    let (_connection, pair) = connected(&mut made);
    let state = |device: &Vsocked| SavedPci {
        bus: Bus::new().save(),
        devices: [(28, device.rig.device.save())].into(),
    };
    let saved = state(&made);
    let SavedDevice::Vsock(of_vsock) = &saved.devices[&28].device else {
        panic!("{saved:?}");
    };
    assert_eq!(Vec::from_iter(of_vsock.lost.clone()), [pair]);
    let encoded = saved::encode(&saved);
    assert_eq!(saved::decode(encoded.clone()).unwrap(), saved);
    let Some(drover_proto::v1::virtio_save::Device::Vsock(vsock)) = encoded.devices[0].device.clone() else {
        panic!("{encoded:?}");
    };
    let with = |change: &dyn Fn(&mut drover_proto::v1::VirtioVsockSave)| {
        let (mut changed, mut vsock) = (encoded.clone(), vsock.clone());
        change(&mut vsock);
        changed.devices[0].device = Some(drover_proto::v1::virtio_save::Device::Vsock(vsock));
        changed
    };
    let many = with(&|vsock| vsock.stale_connections = vec![vsock.stale_connections[0]; LOST_MAX + 1]);
    assert!(saved::decode(many).unwrap_err().contains("321 connections"));
    for port in [0, 1023, u32::MAX] {
        let wrong = saved::decode(with(&|vsock| vsock.next_port = port)).unwrap();
        let refused = Vsocked::new().rig.device.restore(&wrong.devices[&28]);
        assert!(refused.unwrap_err().contains("and the next port"), "{port}");
    }
}

/// The guest's side of a connection: believes nothing, and breaks no rule.
#[derive(Default)]
struct Peer {
    room: u32,
    waits: VecDeque<u8>,
    taken: u32,
    heard: Vec<u8>,
    to_say: VecDeque<u8>,
    said: u32,
    host: [u32; 2],
    finished: bool,
    told: bool,
    owes_credit: bool,
}

impl Peer {
    fn header(&self, pair: PortPair, op: Op, len: usize, flags: u32) -> Header {
        packet(
            pair,
            op,
            [u32::try_from(len).unwrap(), flags, self.room, self.taken],
        )
    }

    /// Follows what the host sends.
    fn follow(&mut self, header: &Header, data: &[u8]) {
        assert!(!self.finished || data.is_empty(), "bytes after the end");
        if header.op != Some(Op::Reset) {
            self.host = [header.room, header.taken];
        }
        self.waits.extend(data);
        assert!(
            self.waits.len() <= self.room as usize,
            "more than there is room for"
        );
        match header.op.unwrap() {
            Op::Data => assert!(!data.is_empty()),
            Op::Shutdown => self.finished = true,
            Op::CreditRequest => self.owes_credit = true,
            Op::CreditUpdate => {}
            // Of what it says of its room after both have ended.
            Op::Reset => assert!(self.finished && self.told),
            other => panic!("{other:?}"),
        }
    }

    fn read(&mut self, max: usize) {
        let len = max.min(self.waits.len());
        self.heard.extend(self.waits.drain(..len));
        self.taken = self.taken.wrapping_add(u32::try_from(len).unwrap());
        self.owes_credit |= len > 0;
    }

    /// The next packet, of at most `max` bytes.
    fn next(&mut self, pair: PortPair, max: usize) -> Option<(Header, Vec<u8>)> {
        let [room, taken] = self.host;
        let credit = room - self.said.wrapping_sub(taken);
        let len = max.min(self.to_say.len()).min(credit as usize);
        if len > 0 {
            let data: Vec<u8> = self.to_say.drain(..len).collect();
            self.said = self.said.wrapping_add(u32::try_from(len).unwrap());
            self.owes_credit = false;
            return Some((self.header(pair, Op::Data, len, 0), data));
        }
        if std::mem::take(&mut self.owes_credit) {
            return Some((self.header(pair, Op::CreditUpdate, 0, 0), vec![]));
        }
        let ends = self.to_say.is_empty() && !std::mem::replace(&mut self.told, true);
        ends.then(|| (self.header(pair, Op::Shutdown, 0, NO_SEND), vec![]))
    }
}

/// What one side or the other does next, with how many bytes at most.
#[derive(Clone, Copy, Debug)]
enum Step {
    Send,
    ToGuest,
    Read,
    ToHost,
    Hear,
}

fn steps() -> impl Strategy<Value = Vec<(Step, usize)>> {
    let step = prop_oneof![
        Just(Step::Send),
        Just(Step::ToGuest),
        Just(Step::Read),
        Just(Step::ToHost),
        Just(Step::Hear)
    ];
    let size = prop_oneof![1usize..8, 1usize..5000, Just(100_000)];
    prop::collection::vec((step, size), 0..200)
}

/// Numbered, so that a byte that is lost, doubled or out of its order is seen.
fn numbered(len: usize, seed: u64) -> Vec<u8> {
    (0..len as u64)
        .map(|at| ((at + seed).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 56) as u8)
        .collect()
}

/// A connection and its guest's side, and what both have to say.
struct Pipe {
    streams: Streams,
    pair: PortPair,
    peer: Peer,
    to_send: VecDeque<u8>,
    heard: Vec<u8>,
    over: Option<CloseReason>,
}

impl Pipe {
    fn new(room: u32, to_send: Vec<u8>, to_say: Vec<u8>) -> Self {
        let mut streams = Streams::default();
        let pair = streams.connect(22).unwrap();
        let (header, _) = streams.packet(0).unwrap();
        let peer = Peer {
            room,
            host: [header.room, header.taken],
            to_say: to_say.into(),
            ..Peer::default()
        };
        streams.received(&peer.header(pair, Op::Response, 0, 0), &[]);
        Self {
            streams,
            pair,
            peer,
            to_send: to_send.into(),
            heard: vec![],
            over: None,
        }
    }

    /// Whether anything came of it.
    fn step(&mut self, step: Step, max: usize) -> bool {
        match step {
            Step::Send if self.to_send.is_empty() => {
                self.streams.finish(self.pair);
                false
            }
            Step::Send => {
                let some: Vec<u8> = self.to_send.iter().take(max).copied().collect();
                let taken = self.streams.send(self.pair, &some).unwrap_or(0);
                self.to_send.drain(..taken);
                taken > 0
            }
            Step::ToGuest => match self.streams.packet(max) {
                Some((header, data)) => {
                    self.peer.follow(&header, &data);
                    true
                }
                None => false,
            },
            Step::Read => {
                self.peer.read(max);
                self.peer.owes_credit
            }
            Step::ToHost => match self.peer.next(self.pair, max) {
                Some((header, data)) => {
                    self.streams.received(&header, &data);
                    true
                }
                None => false,
            },
            Step::Hear => match self.streams.read(self.pair, max) {
                Some(ReadResult::Bytes(bytes)) => {
                    self.heard.extend(bytes);
                    true
                }
                Some(ReadResult::Finished) => true,
                Some(ReadResult::Closed(end)) => self.over.replace(end).is_none(),
                None => false,
            },
        }
    }
}

proptest! {
    #[test]
    fn every_byte_arrives_once_and_in_its_order_whatever_the_chunks_and_the_room(
        steps in steps(), room in prop_oneof![1u32..10, 1u32..100_000], sent in 0usize..200_000, said in 0usize..200_000
    ) {
        let (sent, said) = (sent.min(room as usize * 2000), said);
        let (to_send, to_say) = (numbered(sent, 1), numbered(said, 7));
        let mut pipe = Pipe::new(room, to_send.clone(), to_say.clone());
        for (step, max) in steps {
            pipe.step(step, max);
        }
        // Then both go on until nothing comes of it any more.
        let all = [Step::Send, Step::ToGuest, Step::Read, Step::ToHost, Step::Hear];
        while all.map(|step| pipe.step(step, 3000)).contains(&true) {}
        prop_assert!(pipe.peer.heard == to_send, "{} of {} bytes to the guest", pipe.peer.heard.len(), sent);
        prop_assert!(pipe.heard == to_say, "{} of {} bytes from it", pipe.heard.len(), said);
        prop_assert!(pipe.peer.finished);
        prop_assert_eq!(pipe.over, Some(CloseReason::Closed));
    }

    #[test]
    fn whatever_a_guest_sends_all_stays_bounded_and_ends(
        packets in prop::collection::vec((0u32..4, 0u32..3, 0u16..9, any::<[u32; 4]>(), 0usize..70_000), 0..60)
    ) {
        let mut streams = Streams::default();
        let pairs = [22, 23, 24].map(|port| streams.connect(port).unwrap());
        for (host, guest, op, numbers, len) in packets {
            let pair = PortPair { host: pairs[0].host + host, guest: 22 + guest };
            let mut bytes = vsock::turned(packet(pair, Op::Data, numbers).to_guest());
            bytes[30..32].copy_from_slice(&op.to_le_bytes());
            let mut header = Header::from_guest(&bytes);
            if len.is_multiple_of(2) {
                header.len = u32::try_from(len).unwrap();
            }
            streams.received(&header, &vec![0; len]);
            streams.send(pairs[1], &[1; 1000]);
            streams.packet(len);
            prop_assert!(streams.lost().len() <= LOST_MAX);
        }
        for pair in pairs {
            let mut bytes = 0;
            while let Some(ReadResult::Bytes(some)) = streams.read(pair, 4096) {
                bytes += some.len();
            }
            prop_assert!(bytes <= BUFFER_BYTES);
            streams.close(pair);
        }
        prop_assert!(std::iter::from_fn(|| streams.packet(9)).count() <= RESETS_MAX);
        prop_assert!(streams.lost().is_empty() && !streams.has_packets());
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn whatever_stands_in_the_rings_the_device_ends_and_works_after_a_reset(
        rings in prop::collection::vec(garbage(), 3)
    ) {
        let mut made = Vsocked::driven();
        let (connection, pair) = connected(&mut made);
        now(connection.send(&[1; 1000])).unwrap();
        made.rig.write(DATA, &vsock::turned(packet(pair, Op::Data, [9, 0, ROOM, 0]).to_guest()));
        for (garbage, ring) in rings.iter().zip([&made.receive, &made.transmit, &made.events]) {
            garbage.put(&made.rig, ring);
        }
        for _ in 0..6 * SIZE {
            made.rig.device.step();
        }
        prop_assert!(Vsocked::new().rig.device.restore(&made.rig.device.save()).is_ok());
        made.start();
        drop(connection);
        prop_assert_eq!(made.comes(100), None);
        connected(&mut made);
    }
}

#[test]
fn a_connection_whose_guest_reads_nothing_holds_up_no_other() {
    let mut made = Vsocked::driven();
    let (stuck, _) = connected(&mut made);
    let (other, pair) = connected(&mut made);
    assert_eq!(
        now(stuck.send(&vec![1; 2 * BUFFER_BYTES])),
        None,
        "it waits for room"
    );
    let mut got = 0;
    for turn in 1..=100u32 {
        assert_eq!(now(other.send(b"x")), Some(true));
        while let Some((header, data)) = made.comes(4096) {
            if header.pair == pair {
                got += data.len();
            }
        }
        made.goes(packet(pair, Op::CreditUpdate, [0, 0, ROOM, turn]), &[]);
        assert_eq!(got, turn as usize);
    }
    // What the guest takes no more is not waited for.
    made.goes(packet(pair, Op::Shutdown, [0, NO_RECEIVE, ROOM, 100]), &[]);
    assert_eq!(now(other.send(b"x")), Some(false));
}
