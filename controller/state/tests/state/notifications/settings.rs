//! Tests the stored notification targets and silences.

use drover_proto::Code;
use drover_proto::v1::command::Kind;
use drover_proto::v1::{NotifyCredentials, NotifyTarget, SetNotifyTargetRequest, Severity, StateSnapshot};
use drover_state::State;
use drover_state::levels::NOTIFY_TARGETS;
use drover_state::limits::{NOTIFY_TARGETS_MAX, SILENCE_MS_MAX, SILENCES_MAX};
use prost::Message;

use crate::common::*;
use crate::operations::conflict_samples::message;
use crate::recovery::restore::{formed_at_level, pieces};

const HOUR_MS: u64 = 3_600_000;
const HOOK: &str = "https://chat.example/hooks/hush-path?key=hush-query";

fn cluster() -> Cluster {
    let mut c = formed_at_level("prod", 1_000 * HOUR_MS, NOTIFY_TARGETS);
    c.ok(Kind::RegisterHost(host_spec("host1")));
    c
}

fn token() -> NotifyCredentials {
    message!(NotifyCredentials, token: "hush-token")
}

/// Adds a webhook with a token.
pub fn add_target(name: &str) -> Kind {
    Kind::SetNotifyTarget(
        message!(SetNotifyTargetRequest, name: name, url: HOOK.to_owned(), credentials: token()),
    )
}

/// Changes the target `chat`.
fn change_target(change: impl FnOnce(&mut SetNotifyTargetRequest)) -> Kind {
    let mut request = message!(SetNotifyTargetRequest, name: "chat", replace: true);
    change(&mut request);
    Kind::SetNotifyTarget(request)
}

pub fn remove_target(name: &str) -> Kind {
    Kind::RemoveNotifyTarget(message!(RemoveNotifyTargetRequest, name: name))
}

pub fn silence(subject: &str, kind: &str, duration_ms: u64) -> Kind {
    Kind::SetSilence(message!(SetSilenceRequest, subject: subject, kind: kind, duration_ms: duration_ms))
}

pub fn unsilence(subject: &str, kind: Option<&str>) -> Kind {
    Kind::DeleteSilences(message!(DeleteSilencesRequest, subject: subject, kind: kind.map(str::to_owned)))
}

fn chat(c: &Cluster) -> (NotifyTarget, Option<NotifyCredentials>) {
    let stored = c.state.notify_target("chat").unwrap().clone();
    (stored.target.unwrap(), stored.credentials)
}

/// The time for which a problem stays silenced, rounded up to hours.
fn silenced_hours(c: &Cluster, kind: &str, subject: &str, caused_by: &str) -> u64 {
    let problem = message!(Problem, kind: kind, subject: subject, caused_by: caused_by);
    let now_ms = c.state.time_at(c.now_ms);
    let until_ms = c.state.silenced_until(&problem, now_ms);
    until_ms.saturating_sub(now_ms).div_ceil(HOUR_MS)
}

fn snapshot(c: &Cluster) -> StateSnapshot {
    StateSnapshot::decode(&c.state.encode()[..]).unwrap()
}

#[test]
fn only_the_stored_target_has_its_secrets() {
    let mut c = cluster();
    let added = c
        .apply_as("r1", add_target("chat"))
        .unwrap()
        .notify_target
        .unwrap();
    assert!(added.has_credentials);
    assert_eq!(added.target.unwrap().url, "https://chat.example/…");
    let refused = c.apply_as("r2", add_target("chat")).unwrap_err();
    assert_eq!(refused.code, Code::NotifyTargetExists);
    c.apply_as("r3", change_target(|_| ())).unwrap();
    assert!(!format!("{:?}", snapshot(&c)).contains("hush"));
    c.apply_as("r4", remove_target("chat")).unwrap();
    assert_eq!(c.refused(remove_target("chat")), Code::NotifyTargetNotFound);
    let rest = String::from_utf8_lossy(&c.state.encode()).into_owned();
    assert!(rest.contains("notify/chat") && !rest.contains("hush"), "{rest}");
}

#[test]
fn changed_target_keeps_its_secrets() {
    let mut c = cluster();
    c.ok(add_target("chat"));
    c.ok(change_target(|request| {
        request.url = Some("https://chat.example/…".into());
        request.severity = Some(Severity::Critical.into());
    }));
    let (target, credentials) = chat(&c);
    assert_eq!(
        (target.url.as_str(), target.severity()),
        (HOOK, Severity::Critical)
    );
    assert_eq!(credentials, Some(token()));
    c.ok(change_target(|request| {
        request.url = Some("https://CHAT.example/other".into())
    }));
    assert_eq!(chat(&c).1, Some(token()));
}

#[test]
fn stored_credentials_never_go_to_another_server() {
    let mut c = cluster();
    c.ok(add_target("chat"));
    for url in [
        "https://other.example/hooks",
        "https://chat.example:8443/hooks",
        "https://chat.example.net/hooks",
        "http://chat.example/hooks",
        "mailto:ops@chat.example",
    ] {
        let fault = c.fault(change_target(|request| request.url = Some(url.into())));
        assert_eq!(fault.field, "credentials", "{url}");
    }
    c.ok(change_target(|request| {
        request.url = Some("mailto:ops@example.com".into());
        request.smtp_server = Some("smtp.example.com:587".into());
        request.credentials = Some(message!(NotifyCredentials, username: "ada", password: "hush"));
    }));
    let moved = change_target(|request| request.smtp_server = Some("smtp.example.net:587".into()));
    assert_eq!(c.fault(moved).field, "credentials");
    c.ok(change_target(|request| {
        request.url = Some(HOOK.into());
        request.credentials = Some(NotifyCredentials::default());
    }));
    assert_eq!(chat(&c), (message!(NotifyTarget, name: "chat", url: HOOK), None));
}

#[test]
fn invalid_target_is_refused_without_showing_its_url() {
    let mut c = cluster();
    c.ok(add_target("chat"));
    for url in [
        "",
        "chat.example/hush",
        "https:chat.example/hush",
        "https:///chat.example/hush",
        "https://\t/chat.example/hush",
        "https://ada:hush@chat.example/",
        "https://other.example/…",
        "ftp://chat.example/hush",
        &format!("https://chat.example/{}", "hush".repeat(1_024)),
    ] {
        let fault = c.fault(change_target(|request| request.url = Some(url.into())));
        assert_eq!(fault.field, "url", "{url}");
        assert!(!fault.message.contains("hush"), "{fault}");
    }
    let too_fast = change_target(|request| request.heartbeat_ms = Some(5));
    assert_eq!(c.fault(too_fast).field, "heartbeat_ms");
    for number in 1..NOTIFY_TARGETS_MAX {
        c.ok(add_target(&format!("t{number}")));
    }
    assert_eq!(c.fault(add_target("more")).field, "name");
    c.ok(change_target(|_| ()));
}

#[test]
fn targets_and_silences_need_their_feature_level() {
    let mut c = formed_at_level("prod", 1_000, NOTIFY_TARGETS - 1);
    for kind in [add_target("chat"), silence("cluster", "", HOUR_MS)] {
        assert_eq!(c.refused(kind), Code::ProtocolVersion);
    }
}

#[test]
fn silence_covers_its_kind_and_the_problems_that_it_causes() {
    let mut c = cluster();
    c.ok(silence("host/host1", "host_down", 3 * HOUR_MS));
    assert_eq!(silenced_hours(&c, "host_down", "host/host1", ""), 3);
    assert_eq!(
        silenced_hours(&c, "vm_unknown", "vm/db", "host_down host/host1"),
        3
    );
    assert_eq!(silenced_hours(&c, "link_lost", "host/host1", ""), 0);
    assert_eq!(silenced_hours(&c, "host_down", "host/host10", ""), 0);
    c.ok(silence("host/host1", "", 2 * HOUR_MS));
    assert_eq!(silenced_hours(&c, "link_lost", "host/host1", ""), 2);
    assert_eq!(silenced_hours(&c, "host_down", "host/host1", ""), 3);
    c.ok(unsilence("host/host1", Some("")));
    assert_eq!(silenced_hours(&c, "link_lost", "host/host1", ""), 0);
    c.ok(silence("host/host1", "", HOUR_MS));
    let ended = c.ok(unsilence("host/host1", None)).deleted_silences.unwrap();
    assert_eq!(ended.silences.len(), 2);
    assert_eq!(c.refused(unsilence("host/host1", None)), Code::SilenceNotFound);
}

#[test]
fn expired_silences_have_no_effect_and_make_room() {
    let mut c = cluster();
    for duration_ms in [0, SILENCE_MS_MAX + 1] {
        assert_eq!(c.fault(silence("cluster", "", duration_ms)).field, "duration_ms");
    }
    for number in 0..SILENCES_MAX {
        c.ok(silence(&format!("vm/v{number}"), "", HOUR_MS));
    }
    assert_eq!(c.fault(silence("cluster", "", HOUR_MS)).field, "subject");
    c.ok(silence("vm/v0", "", HOUR_MS));
    c.now_ms += HOUR_MS;
    assert_eq!(
        c.state
            .silenced_until(&message!(Problem, subject: "vm/v0"), c.now_ms),
        0
    );
    assert_eq!(c.state.silences(c.now_ms).count(), 0);
    c.ok(silence("cluster", "", HOUR_MS));
    assert_eq!(snapshot(&c).silences.len(), 1);
}

#[test]
fn silence_keeps_its_length_when_the_clock_is_set() {
    for hours in [-48, 48] {
        let mut c = cluster();
        c.ok(silence("host/host1", "", HOUR_MS));
        c.ok(silence("cluster", "", 5 * HOUR_MS));
        c.now_ms += 3 * HOUR_MS;
        let offset_ms: i64 = hours * HOUR_MS.cast_signed();
        c.ok(Kind::SetClock(message!(SetClock, offset_ms: offset_ms)));
        assert_eq!(silenced_hours(&c, "no_hosts", "cluster", ""), 2);
        assert_eq!(silenced_hours(&c, "host_down", "host/host1", ""), 0);
    }
}

#[test]
fn silence_of_a_ceph_covers_its_checks_but_that_of_a_check_no_other() {
    let mut c = cluster();
    c.ok(silence("ceph/f1", "ceph_warning", HOUR_MS));
    c.ok(silence("ceph/f1/PG_DAMAGED", "", 2 * HOUR_MS));
    for (kind, subject, hours) in [
        ("ceph_warning", "ceph/f1/clocks", 1),
        ("ceph_warning", "ceph/f2/clocks", 0),
        ("ceph_error", "ceph/f1/PG_DAMAGED", 2),
        ("ceph_error", "ceph/f1/writes_blocked", 0),
    ] {
        assert_eq!(silenced_hours(&c, kind, subject, ""), hours, "{subject}");
    }
}

#[test]
fn silence_follows_a_renamed_vm() {
    let mut c = cluster();
    c.ok(Kind::CreateVm(message!(CreateVm, spec: vm_spec("old"))));
    c.ok(silence("vm/old", "", HOUR_MS));
    c.ok(Kind::RenameVm(
        message!(RenameVmRequest, name: "old", new_name: "new"),
    ));
    for (subject, hours) in [("vm/old", 0), ("vm/new", 1)] {
        assert_eq!(silenced_hours(&c, "vm_failed", subject, ""), hours);
        assert_eq!(c.state.has_problem_subject(subject), hours == 1);
    }
}

#[test]
fn restored_cluster_has_the_targets_and_silences_and_can_change_them_at_once() {
    let mut old = cluster();
    old.ok(add_target("chat"));
    old.ok(silence("host/host1", "", 3 * HOUR_MS));
    assert_eq!(
        State::decode(&old.state.encode()).unwrap().encode(),
        old.state.encode()
    );
    let mut c = formed_at_level("prod", old.now_ms + HOUR_MS, NOTIFY_TARGETS);
    for piece in pieces(&old.state) {
        c.ok(piece);
    }
    assert_eq!(chat(&c), chat(&old));
    assert_eq!(silenced_hours(&c, "host_down", "host/host1", ""), 2);
    assert!(c.state.recovery().is_some());
    c.ok(remove_target("chat"));
    c.ok(unsilence("host/host1", None));
}

#[test]
fn severity_of_a_heartbeat_target_is_refused() {
    let mut c = cluster();
    c.ok(add_target("chat"));
    c.ok(change_target(|request| request.heartbeat_ms = Some(300_000)));
    let critical = |heartbeat_ms: Option<u64>| {
        change_target(|request| {
            request.set_severity(Severity::Critical);
            request.heartbeat_ms = heartbeat_ms;
        })
    };
    assert_eq!(c.fault(critical(None)).field, "severity");
    c.ok(critical(Some(300_000)));
    c.ok(critical(Some(0)));
}
