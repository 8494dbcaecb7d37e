//! The target's page requests in a post-copy. The first part counts round trips on a simulated link. The second part
//! runs the target over TLS against a scripted source. The page stream stays silent, as under a low bandwidth cap.

use std::collections::VecDeque;
use std::net::Ipv4Addr;
use std::thread;
use std::time::Duration;

use drover_migration::codec::{self, Batch, Frame, Message, PageAnswer, Pages, Run, StreamEnd};
use drover_migration::handshake::feature;
use drover_migration::post_copy::{FaultAction, requested_runs};
use drover_migration::target::{self, Action, Event, StreamAuth, TargetProtocol};
use drover_migration::transport::{FramedStream, HostStream, IDLE_TIMEOUT, Listener, Stream, connect_on};
use drover_migration::vm::PageSet;
use drover_pki::host_dns;
use nix::sys::socket::{AddressFamily, SockFlag, SockType, setsockopt, socket, sockopt};

use crate::common::cluster::{Cluster, quiet, target_params};
use crate::common::{FakeVm, first_only};
use crate::post_copy_target::{cut, hello, last_round, state, tell, waiting};

/// 256 MiB.
const PAGES: u64 = 65_536;
const ROUND_TRIP: Duration = Duration::from_millis(10);
/// Pages per round trip at about 10 Gbit/s.
const FAST: u32 = 3000;
const STREAM_END: Message = Message::StreamEnd(StreamEnd {
    round: 1,
    last: false,
});
const ANSWER: Message = Message::PageAnswer(PageAnswer {});

fn discard_all(pages: u64) -> Message {
    let words = PageSet::full(pages).words;
    let bitmap = words.iter().flat_map(|word| word.to_le_bytes()).collect();
    Message::Discard(drover_migration::codec::Missing { first: 0, bitmap })
}

/// A running target that misses every page, and a source that answers in order.
struct Link {
    target: TargetProtocol,
    now: Duration,
    /// Transmission time of a page; zero if the source's pages are zero.
    page_time: Duration,
    /// The requests in flight, each with the time at which its answer arrives.
    in_flight: VecDeque<(Duration, Vec<u64>)>,
    batch: Batch,
}

impl Link {
    fn new(pages_per_round_trip: u32) -> Self {
        let (mut target, now) = (waiting(PAGES), Duration::ZERO);
        assert_eq!(tell(&mut target, hello(feature::ALL, PAGES, 1)), None);
        assert_eq!(tell(&mut target, discard_all(PAGES)), None);
        target.stream(now, 0, Frame::Message(STREAM_END), 0).unwrap();
        assert_eq!(tell(&mut target, last_round(true, PAGES)), None);
        target.handle(now, Event::MissingRegistered);
        assert_eq!(tell(&mut target, state()), None);
        target.handle(now, Event::Restored);
        target.handle(now, Event::MarkedReady);
        Self {
            target,
            now,
            page_time: ROUND_TRIP / pages_per_round_trip,
            in_flight: VecDeque::new(),
            batch: Batch::default(),
        }
    }

    /// Sends all due requests, and delivers the next answer.
    fn step(&mut self) {
        while let Some(request) = self.target.next_request(self.now) {
            let busy_until = self.in_flight.back().map_or(self.now, |(at, _)| *at);
            let transmission = self.page_time * u32::try_from(request.pages.len()).unwrap();
            let at = busy_until.max(self.now + ROUND_TRIP) + transmission;
            self.in_flight.push_back((at, request.pages));
        }
        let (now, pages) = self
            .in_flight
            .pop_front()
            .expect("a missing page was not requested");
        self.now = now;
        self.batch.begin(2);
        for run in requested_runs(&pages, PAGES).unwrap() {
            self.batch.add_zeros(run);
        }
        let (mut frame, _) = codec::decode(self.batch.seal_zeros(0).unwrap().unwrap(), 0).unwrap();
        let Frame::Zeros(codec::Zeros { round, runs }) = frame else {
            panic!("expected zero pages")
        };
        if !self.page_time.is_zero() {
            // The protocol does not look at the content.
            frame = Frame::Pages(Pages {
                round,
                runs,
                data: &[],
            });
        }
        self.target.handle(now, Event::Received(frame, 0));
        self.target.handle(now, Event::Placed(runs));
        self.target
            .handle(now, Event::Received(Frame::Message(ANSWER), 0));
    }

    /// Accesses the pages like one vCPU. Returns the longest wait.
    fn access(&mut self, pages: impl IntoIterator<Item = u64>) -> Duration {
        let waits = pages.into_iter().map(|page| {
            let began = self.now;
            if self.target.fault(began, page) == FaultAction::Wait {
                while self.target.missing_pages().unwrap().missing().contains(page) {
                    self.step();
                }
            }
            self.now - began
        });
        waits.max().unwrap()
    }

    fn reconnect(&mut self) {
        self.in_flight.clear();
        assert_eq!(cut(&mut self.target, self.now), None);
        self.target.handle(self.now, Event::Reconnected);
    }

    /// Runs to the end, checks that each page has arrived once, and returns the receipt's number of faults.
    fn finish(&mut self) -> u64 {
        loop {
            self.step();
            if let Some([.., Action::End(Ok(done))]) = self.target.complete(self.now).as_deref() {
                let post_copy = done.receipt.post_copy.unwrap();
                assert_eq!((done.receipt.pages, post_copy.pages), (PAGES, PAGES));
                return post_copy.faults;
            }
        }
    }

    fn assert_round_trips(&self, max: u128) {
        let round_trips = self.now.as_nanos().div_ceil(ROUND_TRIP.as_nanos());
        println!("{round_trips} round trips");
        assert!(round_trips <= max);
    }
}

#[test]
fn sequential_accesses_share_round_trips() {
    let mut link = Link::new(FAST);
    link.access(0..4096);
    link.assert_round_trips(80);
}

#[test]
fn the_transfer_after_a_reconnection_fills_the_link() {
    let mut link = Link::new(FAST);
    link.reconnect();
    assert_eq!(link.finish(), 0);
    link.assert_round_trips(32);
}

#[test]
fn scattered_faults_fetch_only_their_blocks_and_do_not_wait_for_them() {
    let mut link = Link::new(FAST);
    let longest = link.access((5..).step_by(200).take(100));
    assert_eq!(longest, ROUND_TRIP + link.page_time);
    let fetched = PAGES - link.target.missing_pages().unwrap().left();
    assert!((700..=800).contains(&fetched), "{fetched}");
}

#[test]
fn neighbours_delay_a_fault_little_on_a_slow_link() {
    for pages_per_round_trip in [1, 4, 30] {
        let mut link = Link::new(pages_per_round_trip);
        // Zero pages must not make the link look fast.
        let page_time = std::mem::take(&mut link.page_time);
        link.access(0..500);
        link.page_time = page_time;
        let longest = link.access((1..10).flat_map(|part| (part * 1000..).take(200)));
        assert!(
            longest <= 2 * (ROUND_TRIP + page_time) + page_time,
            "{longest:?} at {pages_per_round_trip}"
        );
    }
}

#[test]
fn fewer_neighbours_are_fetched_when_the_link_slows_down() {
    let mut link = Link::new(FAST);
    link.access(0..1000);
    link.page_time = ROUND_TRIP / 4;
    link.access(1000..1500);
    let longest = link.access((1500..1700).chain([9000]));
    assert!(longest <= 3 * ROUND_TRIP, "{longest:?}");
}

#[test]
fn requests_lost_with_the_link_are_repeated_and_counted_once() {
    let mut link = Link::new(FAST);
    link.reconnect();
    for page in [10_000, 20_000, 30_000] {
        link.access([page]);
        link.target.fault(link.now, page + 500);
        link.step();
        assert!(link.in_flight.len() > 1);
        link.reconnect();
    }
    assert_eq!(link.finish(), 6);
}

// The target's driver over TLS.

const VM_PAGES: u64 = 4096;

type Source<'a> = FramedStream<'a, HostStream>;

fn receive(source: &mut Source<'_>) -> Message {
    match source.receive(&mut Vec::new()).unwrap() {
        (Frame::Message(message), _) => message,
        other => panic!("{other:?}"),
    }
}

fn send_pages(source: &mut Source<'_>, first: u64, count: u64) {
    let mut batch = Batch::default();
    batch.begin(2);
    batch.add(Run { first, count }, |_, out| out.fill(1));
    let frame = batch.seal_pages(source.next_sequence()).unwrap().unwrap();
    source.send_frame(frame).unwrap();
}

/// Runs `script` as the source of a target that has sent Ready. The socket buffers for requests are as small as possible.
fn with_ready_target(script: impl Fn(&mut Source<'_>, &FakeVm)) {
    let (cluster, vm, control) = (Cluster::new(), FakeVm::new(VM_PAGES), quiet());
    let listener = Listener::bind(Ipv4Addr::LOCALHOST.into()).unwrap();
    let (addr, tls) = (listener.addr().unwrap(), cluster.host2.rustls_server());
    thread::scope(|scope| {
        let [(near, far), (pages_near, pages_far)] = [(); 2].map(|()| {
            let far = scope.spawn(|| listener.accept(&tls, |_| Ok(()), &control).unwrap());
            let fd = socket(
                AddressFamily::Inet,
                SockType::Stream,
                SockFlag::SOCK_CLOEXEC,
                None,
            )
            .unwrap();
            setsockopt(&fd, sockopt::RcvBuf, &0).unwrap();
            let (name, client) = (host_dns("host2"), cluster.host1.rustls_client());
            let near = connect_on(fd, addr, Some((name.as_str(), client)), &control);
            (near.unwrap(), far.join().unwrap())
        });
        setsockopt(far.socket().unwrap(), sockopt::SndBuf, &0).unwrap();
        let admit = |_: &StreamAuth| Ok(vec![pages_far]);
        scope.spawn(|| target::run(&vm, far, first_only(admit), &target_params(false), &control));
        let [mut source, mut pages] =
            [near, pages_near].map(|stream| FramedStream::new(stream, IDLE_TIMEOUT, &control).unwrap());
        pages.send(&STREAM_END).unwrap();
        for message in [
            // The target must end with its connections.
            hello(feature::ALL & !feature::RECONNECT, VM_PAGES, 1),
            discard_all(VM_PAGES),
            last_round(true, VM_PAGES),
            state(),
        ] {
            source.send(&message).unwrap();
        }
        loop {
            match receive(&mut source) {
                Message::Ready(_) => return script(&mut source, &vm),
                Message::PageRequest(request) => {
                    request
                        .pages
                        .iter()
                        .for_each(|page| send_pages(&mut source, *page, 1));
                    source.send(&ANSWER).unwrap();
                }
                Message::HelloAck(_) | Message::RoundAck(_) => {}
                other => panic!("{other:?}"),
            }
        }
    });
}

#[test]
fn a_fault_is_requested_while_earlier_requests_are_unanswered() {
    with_ready_target(|source, vm| {
        for page in (0..16).map(|vcpu| vcpu * 100) {
            assert_eq!(vm.touch(page, 0), None);
            let request = Message::PageRequest(codec::PageRequest {
                pages: vec![page as u64],
            });
            while receive(source) != request {}
        }
    });
}

#[test]
fn the_target_keeps_reading_while_its_requests_fill_the_socket() {
    with_ready_target(|source, vm| {
        // The source reads no request, as if it were sending one long answer.
        for page in 0..100 {
            for other in (100 + page * 39..).take(39) {
                vm.touch(other, 0);
            }
            send_pages(source, page as u64, 1);
            assert_eq!(vm.touch_and_wait(page, 0), Some(1));
        }
    });
}
