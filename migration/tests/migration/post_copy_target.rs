//! Tests of the target's state machine in a post-copy: validation of discards, and the reconnect timeout.

use std::time::Duration;

use drover_migration::codec::{self, Batch, Frame, Message, Missing, PageAnswer, RoundEnd, Run, StateFrame};
use drover_migration::convergence::Costs;
use drover_migration::digest::{Totals, digest};
use drover_migration::handshake::feature;
use drover_migration::target::{Action, Event, TargetProtocol};
use drover_proto::{ApiError, Code};

use crate::common::cluster::{source_params, target_params};
use crate::common::layout;

const PAGES: u64 = 64;
const START: Duration = Duration::ZERO;
const TIMEOUT: Duration = Duration::from_secs(100);

/// The first frame of a source that offers these features.
pub(crate) fn hello(features: u32, pages: u64, streams: u32) -> Message {
    let mut hello = source_params(1, false)
        .config(&layout(pages), pages, Costs::NONE)
        .hello;
    (hello.streams, hello.features) = (streams, features | feature::REQUIRED);
    Message::Hello(hello)
}

/// A target that waits for its source.
pub(crate) fn waiting(pages: u64) -> TargetProtocol {
    let target = target_params(false).protocol(layout(pages), Ok(()));
    target.unwrap().with_reconnect(TIMEOUT)
}

/// A target whose source offers these features, and sends its pages on the control channel.
fn greeted(features: u32) -> TargetProtocol {
    let mut target = waiting(PAGES);
    assert_eq!(tell(&mut target, hello(features, PAGES, 0)), None);
    target
}

fn failure(actions: &[Action<'_>]) -> Option<Code> {
    match actions.last()? {
        Action::End(Err(fault)) => Some(fault.code),
        _ => None,
    }
}

pub(crate) fn tell(target: &mut TargetProtocol, message: Message) -> Option<Code> {
    failure(&target.handle(START, Event::Received(Frame::Message(message), 0)))
}

fn send_page(target: &mut TargetProtocol) -> Option<Code> {
    let mut batch = Batch::default();
    batch.begin(1);
    batch.add_zeros(Run { first: 0, count: 1 });
    let (frame, _) = codec::decode(batch.seal_zeros(0).unwrap().unwrap(), 0).unwrap();
    failure(&target.handle(START, Event::Received(frame, 0)))
}

fn discard(pages: u64) -> Message {
    Message::Discard(Missing {
        first: 0,
        bitmap: pages.to_le_bytes().to_vec(),
    })
}

pub(crate) fn last_round(post_copy: bool, missing: u64) -> Message {
    Message::RoundEnd(RoundEnd {
        round: 1,
        last: true,
        post_copy,
        missing,
        ..RoundEnd::default()
    })
}

/// A target that has the state, and misses every page.
fn restoring(features: u32) -> TargetProtocol {
    let mut target = greeted(features);
    assert_eq!(tell(&mut target, discard(u64::MAX)), None);
    assert_eq!(tell(&mut target, last_round(true, PAGES)), None);
    target.handle(START, Event::MissingRegistered);
    assert_eq!(tell(&mut target, state()), None);
    target
}

/// The state after one round without pages.
pub(crate) fn state() -> Message {
    let totals = Totals {
        rounds: 1,
        pages: 0,
        zero_pages: 0,
    };
    Message::State(StateFrame {
        digest: digest(&[], totals).to_vec(),
        rounds: 1,
        ..StateFrame::default()
    })
}

fn running(features: u32) -> TargetProtocol {
    let mut target = restoring(features);
    target.handle(START, Event::Restored);
    target.handle(START, Event::MarkedReady);
    target
}

pub(crate) fn cut(target: &mut TargetProtocol, now: Duration) -> Option<Code> {
    failure(&target.handle(now, Event::LinkBroken(ApiError::new(Code::LinkLost, "cut"))))
}

fn check_link(target: &mut TargetProtocol, now: Duration, source_ended: bool) -> Option<Code> {
    failure(&target.check_link(now, source_ended)?)
}

#[test]
fn target_rejects_an_unnegotiated_or_mid_round_discard() {
    let mut target = greeted(feature::ALL & !feature::ALL_POST_COPY);
    assert_eq!(tell(&mut target, discard(1)), Some(Code::BadFrame));
    let mut target = greeted(feature::ALL);
    assert_eq!(send_page(&mut target), None);
    assert_eq!(tell(&mut target, discard(1)), Some(Code::BadFrame));
}

#[test]
fn after_a_discard_pre_copy_can_neither_continue_nor_complete() {
    let mut target = greeted(feature::ALL);
    assert_eq!(tell(&mut target, discard(1)), None);
    assert_eq!(send_page(&mut target), Some(Code::BadFrame));
    let mut target = greeted(feature::ALL);
    assert_eq!(tell(&mut target, discard(u64::MAX)), None);
    assert_eq!(tell(&mut target, last_round(false, 0)), Some(Code::BadFrame));
}

#[test]
fn discarded_pages_are_reported_as_remaining() {
    let mut target = greeted(feature::ALL);
    let actions = target.handle(
        Duration::from_secs(1),
        Event::Received(Frame::Message(discard(0b1011)), 0),
    );
    let Some(Action::Report(progress)) = actions.last() else {
        panic!("there is no report")
    };
    assert_eq!(progress.bytes_remaining, 3 * 4096);
}

#[test]
fn target_detects_a_page_that_was_neither_sent_nor_discarded() {
    let mut target = greeted(feature::ALL);
    assert_eq!(tell(&mut target, discard(u64::MAX - 1)), None);
    assert_eq!(
        tell(&mut target, last_round(true, PAGES - 1)),
        Some(Code::DigestMismatch)
    );
}

#[test]
fn reconnect_requires_a_ready_target_and_source_support() {
    assert_eq!(cut(&mut restoring(feature::ALL), START), Some(Code::LinkLost));
    let mut target = running(feature::ALL & !feature::RECONNECT);
    assert_eq!(cut(&mut target, START), Some(Code::PostCopyLost));
}

#[test]
fn a_cancel_after_ready_is_a_loss_only_if_it_comes_from_the_source() {
    let actions = running(feature::ALL).handle(START, Event::Cancelled);
    assert_eq!(failure(&actions), Some(Code::Cancelled));
    let cancel = Message::Cancel(codec::Cancel::default());
    assert_eq!(tell(&mut running(feature::ALL), cancel), Some(Code::PostCopyLost));
}

#[test]
fn the_reconnect_wait_is_reported_and_times_out() {
    let mut target = running(feature::ALL);
    assert_eq!(cut(&mut target, START), None);
    assert_eq!(target.next_request(TIMEOUT / 2), None);
    let actions = target.check_link(TIMEOUT / 2, false).unwrap();
    assert!(
        matches!(&actions[..], [Action::Report(progress)] if progress.link_lost_ms == 50_000),
        "{actions:?}"
    );
    assert_eq!(check_link(&mut target, TIMEOUT, false), Some(Code::PostCopyLost));
}

#[test]
fn reconnect_timeout_resets_only_after_the_source_replies() {
    for (is_answered, end) in [(false, Some(Code::PostCopyLost)), (true, None)] {
        let mut target = running(feature::ALL);
        assert_eq!(cut(&mut target, START), None);
        target.handle(START, Event::Reconnected);
        if is_answered {
            assert_eq!(tell(&mut target, Message::PageAnswer(PageAnswer {})), None);
        }
        assert_eq!(cut(&mut target, TIMEOUT), None);
        assert_eq!(check_link(&mut target, TIMEOUT, false), end);
    }
}

#[test]
fn source_exit_fails_a_post_copy_only_while_the_link_is_down() {
    let mut target = running(feature::ALL);
    assert_eq!(check_link(&mut target, START, true), None);
    assert_eq!(cut(&mut target, START), None);
    assert_eq!(check_link(&mut target, START, true), Some(Code::PostCopyLost));
}

#[test]
fn no_neighbours_are_requested_in_the_blackout() {
    let mut target = restoring(feature::ALL);
    target.fault(START, 3);
    assert_eq!(target.next_request(START).unwrap().pages, [3]);
    assert_eq!(target.next_request(START), None);
}

#[test]
fn a_target_with_all_pages_completes_on_the_last_answer_a_lost_link_or_a_cancel() {
    let lost = Event::LinkBroken(ApiError::new(Code::LinkLost, "cut"));
    let cancel = Event::Received(Frame::Message(Message::Cancel(codec::Cancel::default())), 0);
    for failure in [None, Some(lost), Some(cancel)] {
        let mut target = running(feature::ALL & !feature::RECONNECT);
        target.next_request(START).unwrap();
        let mut batch = Batch::default();
        batch.begin(2);
        batch.add_zeros(Run {
            first: 0,
            count: PAGES,
        });
        let Ok((Frame::Zeros(zeros), _)) = codec::decode(batch.seal_zeros(0).unwrap().unwrap(), 0) else {
            panic!("expected zero pages")
        };
        target.handle(START, Event::Placed(zeros.runs));
        assert!(target.complete(START).is_none());
        let actions = if let Some(event) = failure {
            target.handle(START, event)
        } else {
            assert_eq!(tell(&mut target, Message::PageAnswer(PageAnswer {})), None);
            target.complete(START).unwrap()
        };
        assert!(matches!(actions.last(), Some(Action::End(Ok(_)))), "{actions:?}");
    }
}
