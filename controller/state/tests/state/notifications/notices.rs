//! Tests the record of notifications.

use drover_proto::Code;
use drover_proto::v1::command::Kind;
use drover_proto::v1::{
    NoticeItem, NotifyFormat, RecordDelivery, RecordNotice, RemoveNotifyTargetRequest, SetClock,
    SetNotifyTargetRequest, Severity,
};
use drover_state::State;
use drover_state::levels::{FEATURE_LEVEL, UNCHANGED_TARGETS, level_of};
use drover_state::limits::HOSTS_MAX;
use drover_state::notifications::{News, PAST_ITEMS_MAX, PROBLEMS_OF_KIND_MAX};

use crate::common::Cluster;
use crate::recovery::restore::{formed_at_level, pieces};

const START_MS: u64 = 1_700_000_000_000;
const HOUR_MS: u64 = 3_600_000;

fn set_target(name: &str, replace: bool, heartbeat_ms: u64) -> Kind {
    Kind::SetNotifyTarget(SetNotifyTargetRequest {
        name: name.into(),
        replace,
        url: Some("https://hooks.example.com/drover".into()),
        heartbeat_ms: Some(heartbeat_ms),
        ..SetNotifyTargetRequest::default()
    })
}

fn host_down(number: usize) -> NoticeItem {
    NoticeItem {
        kind: "host_down".into(),
        subject: format!("host/host{number}"),
        since_ms: START_MS,
        count: 1,
        ..NoticeItem::default()
    }
}

fn announce(c: &mut Cluster, change: impl FnOnce(&mut RecordNotice)) {
    let mut notice = RecordNotice {
        after: c.state.notices().last_notice,
        ..RecordNotice::default()
    };
    change(&mut notice);
    c.ok(Kind::RecordNotice(notice));
}

/// The result of sending the target's pending message.
fn result(c: &Cluster, target: &str, error: &str) -> Kind {
    let delivery = c.state.delivery(target).unwrap();
    Kind::RecordDelivery(RecordDelivery {
        target: target.into(),
        joined: delivery.joined,
        notice: delivery.pending,
        error: error.into(),
        refused: None,
    })
}

fn pending<'a>(c: &'a Cluster, target: &str) -> Vec<(News, &'a str)> {
    let news = c.state.pending_news(target).into_iter();
    news.map(|(news, item)| (news, item.subject.as_str())).collect()
}

/// A cluster whose targets "ops" and "chat" have yet to receive that host1 is down.
fn cluster() -> Cluster {
    let mut c = formed_at_level("prod", START_MS, FEATURE_LEVEL);
    c.ok(set_target("ops", false, 0));
    c.ok(set_target("chat", false, 0));
    announce(&mut c, |_| ());
    announce(&mut c, |notice| notice.began.push(host_down(1)));
    c
}

#[test]
fn the_record_needs_feature_level_4_and_survives_a_snapshot() {
    let mut c = cluster();
    c.ok(result(&c, "ops", "refused"));
    assert_eq!(level_of(&Kind::RecordNotice(RecordNotice::default())), 4);
    assert_eq!(level_of(&result(&c, "ops", "")), 4);
    let decoded = State::decode(&c.state.encode()).unwrap();
    assert_eq!(decoded.notices(), c.state.notices());
    assert_eq!(decoded.problem_since("host_down", "host/host1"), Some(START_MS));
}

#[test]
fn a_notice_from_an_old_record_is_refused() {
    let stale = RecordNotice {
        after: 1,
        ..RecordNotice::default()
    };
    assert_eq!(cluster().refused(Kind::RecordNotice(stale)), Code::Changed);
}

#[test]
fn a_pending_message_stays_the_same_until_it_is_delivered() {
    let mut c = cluster();
    let delivered = result(&c, "ops", "");
    announce(&mut c, |notice| notice.ended.push(host_down(1)));
    assert_eq!(pending(&c, "ops"), [(News::Began, "host/host1")]);
    for _ in 0..2 {
        c.ok(delivered.clone());
        assert_eq!(pending(&c, "ops"), [(News::Ended, "host/host1")]);
    }
    assert_eq!(pending(&c, "chat"), [(News::Began, "host/host1")]);
    assert_eq!(c.state.problem_since("host_down", "host/host1"), None);
}

#[test]
fn a_failure_keeps_its_start_and_ends_with_a_successful_test() {
    let mut c = cluster();
    c.ok(result(&c, "ops", "refused"));
    let since_ms = c.now_ms;
    c.ok(result(&c, "ops", "timed out"));
    let failure = c.state.notify_failure("ops").unwrap();
    assert_eq!(
        (failure.since_ms, failure.message.as_str()),
        (since_ms, "timed out")
    );
    c.ok(Kind::RecordDelivery(
        c.state.end_of_notify_failure("ops").unwrap(),
    ));
    assert_eq!(c.state.notify_failure("ops"), None);
    assert_eq!(pending(&c, "ops"), [(News::Began, "host/host1")]);
}

#[test]
fn a_refused_message_is_retried_only_until_a_later_one_waits() {
    let mut c = cluster();
    let Kind::RecordDelivery(failed) = result(&c, "ops", "too large") else {
        panic!("not a result");
    };
    c.ok(Kind::RecordDelivery(RecordDelivery {
        refused: Some(1),
        ..failed
    }));
    c.ok(result(&c, "chat", "timed out"));
    announce(&mut c, |_| ());
    assert_eq!(pending(&c, "ops"), [(News::Began, "host/host1")]);
    announce(&mut c, |notice| notice.began.push(host_down(2)));
    assert_eq!(pending(&c, "ops"), [(News::Began, "host/host2")]);
    assert_eq!(pending(&c, "chat"), [(News::Began, "host/host1")]);
    let delivery = c.state.delivery("ops").unwrap();
    assert_eq!((delivery.dropped, delivery.refused), (1, None));
    assert!(delivery.failure.is_some());
}

#[test]
fn a_new_severity_does_not_end_a_failure() {
    let mut c = cluster();
    c.ok(result(&c, "ops", "timed out"));
    c.ok(Kind::SetNotifyTarget(SetNotifyTargetRequest {
        name: "ops".into(),
        replace: true,
        severity: Some(Severity::Critical.into()),
        ..SetNotifyTargetRequest::default()
    }));
    assert_eq!(c.state.notify_failure("ops").unwrap().message, "timed out");
    assert!(pending(&c, "ops").is_empty());
}

#[test]
fn an_untested_change_keeps_the_failure_and_the_missed_message() {
    let mut c = cluster();
    c.ok(result(&c, "ops", "timed out"));
    let change = |heartbeat_ms: u64| {
        Kind::SetNotifyTarget(SetNotifyTargetRequest {
            name: "ops".into(),
            replace: true,
            url: Some("https://hooks.example.com/new".into()),
            heartbeat_ms: Some(heartbeat_ms),
            skip_test: true,
            ..SetNotifyTargetRequest::default()
        })
    };
    c.ok(change(0));
    assert_eq!(c.state.notify_failure("ops").unwrap().message, "timed out");
    assert_eq!(pending(&c, "ops"), [(News::Began, "host/host1")]);
    c.ok(change(300_000));
    assert!(
        c.state.delivery("ops").is_none(),
        "a heartbeat needs a new courier"
    );
}

#[test]
fn a_result_does_not_count_for_the_replacement_of_its_target() {
    let mut c = cluster();
    let late = result(&c, "ops", "");
    c.ok(Kind::SetNotifyTarget(SetNotifyTargetRequest {
        name: "ops".into(),
        replace: true,
        url: Some("https://hooks.example.com/new".into()),
        ..SetNotifyTargetRequest::default()
    }));
    announce(&mut c, |_| ());
    c.ok(late);
    assert_eq!(pending(&c, "ops"), [(News::Began, "host/host1")]);
}

#[test]
fn a_target_that_is_saved_with_its_defaults_keeps_its_position_from_level_5_on() {
    for (level, keeps_position) in [(UNCHANGED_TARGETS - 1, false), (UNCHANGED_TARGETS, true)] {
        let mut c = formed_at_level("prod", START_MS, level);
        c.ok(set_target("ops", false, 0));
        announce(&mut c, |notice| notice.began.push(host_down(1)));
        let before = c.state.delivery("ops").cloned().unwrap();
        c.ok(Kind::SetNotifyTarget(SetNotifyTargetRequest {
            name: "ops".into(),
            replace: true,
            url: Some("https://hooks.example.com/…".into()),
            format: Some(NotifyFormat::Json.into()),
            severity: Some(Severity::Warning.into()),
            ..SetNotifyTargetRequest::default()
        }));
        assert_eq!(c.state.delivery("ops"), keeps_position.then_some(&before));
    }
}

#[test]
fn a_heartbeat_target_gets_no_messages() {
    let mut c = cluster();
    c.ok(set_target("watchdog", false, 300_000));
    announce(&mut c, |notice| notice.began.push(host_down(2)));
    let delivery = c.state.delivery("watchdog").unwrap();
    assert_eq!((delivery.delivered, delivery.pending), (3, 3));
}

#[test]
fn the_record_is_emptied_with_its_last_target() {
    let mut c = cluster();
    for (name, since_ms) in [("ops", Some(START_MS)), ("chat", None)] {
        c.ok(Kind::RemoveNotifyTarget(RemoveNotifyTargetRequest {
            name: name.into(),
            ..RemoveNotifyTargetRequest::default()
        }));
        assert_eq!(c.state.problem_since("host_down", "host/host1"), since_ms);
    }
}

#[test]
fn the_record_is_bounded_while_a_target_is_away() {
    let mut c = cluster();
    let link_lost = |number: usize| NoticeItem {
        kind: "link_lost".into(),
        ..host_down(number)
    };
    announce(&mut c, |notice| {
        notice.began.extend((2..HOSTS_MAX + 5).map(host_down));
        notice.began.extend((2..200).map(link_lost));
    });
    assert_eq!(c.state.notices().current.len(), HOSTS_MAX + PROBLEMS_OF_KIND_MAX);
    let crash = |number: usize| NoticeItem {
        kind: "guest_crash".into(),
        event: 1_000 + number as u64,
        critical: number == 0,
        ..host_down(number)
    };
    announce(&mut c, |notice| {
        notice.happened.extend((0..PAST_ITEMS_MAX + 5).map(crash))
    });
    let past = &c.state.notices().past;
    let oldest = past
        .iter()
        .take(2)
        .map(|announced| announced.item.as_ref().unwrap().event);
    assert_eq!(oldest.collect::<Vec<_>>(), [1_000, 1_006]);
    assert_eq!(past.len(), PAST_ITEMS_MAX);
    assert_eq!(c.state.delivery("ops").unwrap().dropped, 5);

    for target in ["ops", "ops", "chat", "chat"] {
        c.ok(result(&c, target, ""));
    }
    c.now_ms += HOUR_MS;
    announce(&mut c, |_| ());
    assert!(c.state.notices().past.is_empty());
}

#[test]
fn a_step_of_the_clock_moves_the_start_times_but_not_the_pending_message() {
    let mut c = cluster();
    let before = c.state.delivery("ops").cloned();
    c.ok(Kind::SetClock(SetClock {
        offset_ms: -5 * HOUR_MS.cast_signed(),
        skews: Vec::new(),
    }));
    let since_ms = c.state.problem_since("host_down", "host/host1");
    assert_eq!(since_ms, Some(START_MS - 5 * HOUR_MS));
    assert_eq!(c.state.delivery("ops").cloned(), before);
}

#[test]
fn a_restored_cluster_drops_old_messages_and_announces_during_its_recovery() {
    let mut c = formed_at_level("prod", START_MS + HOUR_MS, FEATURE_LEVEL);
    for piece in pieces(&cluster().state) {
        c.ok(piece);
    }
    assert!(c.state.recovery().is_some() && c.state.delivery("ops").is_none());
    announce(&mut c, |notice| notice.began.push(host_down(2)));
    assert_eq!(pending(&c, "ops"), [(News::Began, "host/host2")]);
    c.ok(result(&c, "ops", ""));
    assert!(pending(&c, "ops").is_empty());
}
