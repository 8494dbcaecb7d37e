//! Tests of deferral, reserve streams and overlapping rounds, which need more memory than a fake VM has. The source's protocol runs with a
//! simulated clock, and the target gets prepared frames.

use std::os::unix::net::UnixStream;
use std::thread;
use std::time::{Duration, Instant};

use drover_migration::bandwidth;
use drover_migration::codec::{
    self, Batch, Frame, HelloAck, Message, RoundAck, RoundEnd, Run, StateFrame, StreamEnd,
};
use drover_migration::convergence::Costs;
use drover_migration::digest::{Totals, digest};
use drover_migration::handshake::{TOKEN_BYTES, VERSIONS, feature};
use drover_migration::source::{Action, Event, Sent, SourceProtocol};
use drover_migration::target::{self, StreamAuth};
use drover_migration::transport::{FramedStream, IDLE_TIMEOUT};
use drover_migration::vm::{PAGE_SIZE, PageSet};

use crate::common::cluster::{quiet, source_params, target_params};
use crate::common::{FakeVm, first_only, layout};
use crate::post_copy_target::{hello, tell, waiting};

const MIB: u64 = 256;
/// The guest's memory is a hole from this page on.
const USED: u64 = 1024 * MIB;

/// A migration at 1 GiB/s with a blackout limit of 100 ms, of a guest that writes only in the first round.
#[derive(Clone, Copy)]
struct Scenario {
    pages: u64,
    features: u32,
    /// Number of pages below [`USED`] that every dirty log of the first round contains.
    hot: u64,
    /// Number of pages from page 0 on that only the first fetch contains.
    late: u64,
    /// The step from which on a user asks for post-copy.
    post_copy_at: &'static str,
}

const BUSY: Scenario = Scenario {
    pages: USED,
    features: feature::REQUIRED,
    hot: 256 * MIB,
    late: 3,
    post_copy_at: "",
};

impl Scenario {
    /// Returns the steps until the pause, and the number of pages that were sent with content.
    fn run(self) -> (String, u64) {
        let mut params = source_params(2, false);
        (params.options.max_downtime_ms, params.options.allow_postcopy) = (100, true);
        let mut protocol =
            SourceProtocol::new(params.config(&layout(self.pages), self.pages, Costs::default()));
        let (mut now, mut event) = (Duration::ZERO, Event::Connected);
        let (mut steps, mut content, mut replies, mut has_fetched) = (Vec::new(), 0, 0, false);
        loop {
            let action = protocol.handle(now, event).pop().unwrap();
            let step = match action {
                Action::SendBatch { round: 1, .. } => Some("send"),
                Action::SendBatch { .. } => Some("resend"),
                Action::EndStreams { .. } => Some("end"),
                Action::FetchDirty => Some("fetch"),
                Action::Receive if replies > 0 => Some("ack"),
                _ => None,
            };
            steps.extend(step.filter(|step| steps.last() != Some(step)));
            if step == Some(self.post_copy_at) {
                protocol.request_post_copy();
            }
            event = match action {
                Action::Receive => {
                    replies += 1;
                    Event::Received(self.reply(replies - 1))
                }
                Action::OpenStreams { .. } => Event::StreamsOpen,
                Action::StartLog => Event::LogStarted,
                Action::SendBatch { runs, .. } => {
                    let pages: u64 = runs
                        .iter()
                        .filter(|run| run.first < USED)
                        .map(|run| run.count)
                        .sum();
                    let bytes = pages * PAGE_SIZE as u64;
                    content += pages;
                    now += bandwidth::time(bytes, 1 << 30);
                    Event::BatchSent(Sent {
                        pages,
                        zero_pages: 0,
                        bytes,
                    })
                }
                Action::EndStreams { .. } => Event::StreamsEnded(Sent::default()),
                Action::PeekDirty | Action::FetchDirty => {
                    let mut dirty = protocol
                        .lend_page_set()
                        .unwrap_or_else(|| PageSet::empty(self.pages));
                    let [hot, late] = if has_fetched {
                        [0, 0]
                    } else {
                        [self.hot, self.late]
                    };
                    dirty.insert(Run {
                        first: USED - hot,
                        count: hot,
                    });
                    if action == Action::PeekDirty {
                        Event::DirtyPeeked(dirty)
                    } else {
                        has_fetched = true;
                        dirty.insert(Run {
                            first: 0,
                            count: late,
                        });
                        Event::DirtyFetched(dirty)
                    }
                }
                Action::Pause => return (steps.join(" "), content),
                action => panic!("unexpected {action:?} after {steps:?}"),
            };
        }
    }

    fn reply(self, round: u32) -> Message {
        if round > 0 {
            return Message::RoundAck(RoundAck { round });
        }
        let (version, token) = (*VERSIONS.end(), vec![7; TOKEN_BYTES]);
        Message::HelloAck(HelloAck {
            version,
            streams: 2,
            token,
            features: self.features,
            ..HelloAck::default()
        })
    }
}

#[test]
fn a_hot_set_is_sent_once_whatever_the_size_of_the_guest() {
    let sent = [32, 128].map(|gib| {
        Scenario {
            pages: gib * 1024 * MIB,
            ..BUSY
        }
        .run()
        .1
    });
    assert_eq!(sent, [USED + BUSY.late; 2]);
}

#[test]
fn a_large_round_begins_before_the_previous_one_is_acknowledged() {
    assert_eq!(BUSY.run().0, "send fetch end resend ack end ack fetch");
}

#[test]
fn rounds_do_not_overlap_near_the_switchover() {
    let scenario = Scenario {
        hot: 66 * MIB,
        ..BUSY
    };
    assert_eq!(scenario.run().0, "send end ack fetch resend end ack fetch");
}

#[test]
fn every_acknowledgement_is_read_before_a_switch_to_post_copy() {
    let features = feature::REQUIRED | feature::POST_COPY;
    let steps = |post_copy_at| {
        Scenario {
            features,
            post_copy_at,
            ..BUSY
        }
        .run()
        .0
    };
    let discards = "end ack fetch end ack";
    assert_eq!(
        steps("resend"),
        format!("send fetch end resend ack end ack fetch {discards}")
    );
    assert_eq!(steps("fetch"), format!("send fetch end ack fetch {discards}"));
}

/// Sends page 0, filled with the number of the round.
fn send_page(stream: &mut FramedStream<'_, UnixStream>, round: u8) {
    let mut batch = Batch::default();
    batch.begin(round.into());
    batch.add(Run { first: 0, count: 1 }, |_, out| out.fill(round));
    let frame = batch.seal_pages(stream.next_sequence()).unwrap().unwrap();
    stream.send_frame(frame).unwrap();
}

#[test]
fn a_page_of_the_next_round_waits_for_its_older_version_on_another_stream() {
    let (vm, control) = (FakeVm::new(1), quiet());
    let end = |round| Message::StreamEnd(StreamEnd { round, last: false });
    thread::scope(|scope| {
        let [(mut channel, far), (mut fast, far_fast), (mut slow, far_slow)] = [(); 3].map(|()| {
            let (near, far) = UnixStream::pair().unwrap();
            (FramedStream::new(near, IDLE_TIMEOUT, &control).unwrap(), far)
        });
        let accept = |_: &StreamAuth| Ok(vec![far_fast, far_slow]);
        scope.spawn(|| target::run(&vm, far, first_only(accept), &target_params(false), &control));
        let hello = source_params(2, false).config(&layout(1), 1, Costs::NONE).hello;
        channel.send(&Message::Hello(hello)).unwrap();
        let mut buffer = Vec::new();
        channel.receive(&mut buffer).unwrap();

        fast.send(&end(1)).unwrap();
        send_page(&mut fast, 2);
        let began = Instant::now();
        while fast.unacknowledged(&mut None).0 > 0 {
            assert!(
                began.elapsed() < Duration::from_secs(60),
                "the target does not read the page"
            );
            thread::yield_now();
        }
        fast.send(&end(2)).unwrap();
        send_page(&mut slow, 1);
        for round in [1, 2] {
            slow.send(&end(round)).unwrap();
            channel
                .send(&Message::RoundEnd(RoundEnd {
                    round,
                    pages: 1,
                    ..RoundEnd::default()
                }))
                .unwrap();
            let reply = channel.receive(&mut buffer).unwrap().0;
            assert_eq!(reply, Frame::Message(Message::RoundAck(RoundAck { round })));
        }
    });
    assert_eq!(vm.lock().memory, [2; PAGE_SIZE]);
}

#[test]
fn the_receipt_omits_unused_reserve_streams() {
    let streams = [0, feature::RESERVE_STREAMS].map(|features| {
        let (mut protocol, now) = (waiting(2), Duration::ZERO);
        assert_eq!(tell(&mut protocol, hello(features, 2, 32)), None);
        for (first, stream) in [(0, 0), (1, 31)] {
            let mut batch = Batch::default();
            batch.begin(1);
            batch.add_zeros(Run { first, count: 1 });
            let (frame, _) = codec::decode(batch.seal_zeros(0).unwrap().unwrap(), 0).unwrap();
            protocol.stream(now, stream, frame, 0).unwrap();
        }
        let (round, last, zero_pages) = (1, true, 2);
        for stream in 0..32 {
            let end = Frame::Message(Message::StreamEnd(StreamEnd { round, last }));
            protocol.stream(now, stream, end, 0).unwrap();
        }
        let end = RoundEnd {
            round,
            last,
            zero_pages,
            ..RoundEnd::default()
        };
        assert_eq!(tell(&mut protocol, Message::RoundEnd(end)), None);
        let digest = digest(
            &[],
            Totals {
                rounds: 1,
                pages: 0,
                zero_pages,
            },
        )
        .to_vec();
        let state = StateFrame {
            digest,
            rounds: 1,
            zero_pages,
            ..StateFrame::default()
        };
        assert_eq!(tell(&mut protocol, Message::State(state)), None);
        match protocol.handle(now, target::Event::Restored).pop() {
            Some(target::Action::End(Ok(ready))) => ready.receipt.streams,
            action => panic!("unexpected {action:?}"),
        }
    });
    assert_eq!(streams, [32, 2]);
}
