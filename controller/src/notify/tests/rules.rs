//! One test for each rule of when a message is sent.

use drover_notify::Status;
use drover_proto::v1::command::Kind;
use drover_proto::v1::{CreateVm, FailOverVm, HostDown, PlaceVm, RestartPolicy, SetClock, Severity};
use drover_state::notifications::PROBLEMS_OF_KIND_MAX;

use super::{World, statuses, summaries};
use crate::notify::courier::is_retry_due;
use crate::notify::sender::settings_of;
use crate::reconcile::tests_support::vm_spec;

const NOTHING: [&str; 0] = [];
const HOUR: u64 = 3_600;

fn with_dead_host() -> World {
    let mut world = World::new();
    world.begin("host_down", "host/host1");
    assert_eq!(world.after(30), ["Began host/host1"]);
    world
}

#[test]
fn a_problem_is_sent_after_its_delay_and_when_it_has_ended() {
    let mut world = World::new();
    world.begin("vm_failed", "vm/web");
    assert_eq!(world.after(59), NOTHING);
    world.end("vm_failed", "vm/web");
    assert_eq!(world.after(60), NOTHING);
    world.begin("vm_failed", "vm/web");
    assert_eq!(world.after(70), NOTHING);
    assert_eq!(world.after(1), ["Began vm/web"]);
    world.end("vm_failed", "vm/web");
    assert_eq!(world.after(30), ["Ended vm/web"]);
}

#[test]
fn an_idle_cluster_has_no_timer_and_writes_nothing() {
    let mut world = with_dead_host();
    world.end("host_down", "host/host1");
    world.pass(60);
    let entries = world.log_entries;
    world.change_leader();
    world.pass(2 * HOUR);
    assert_eq!((world.wake_ms, world.log_entries), (None, entries));
}

#[test]
fn a_new_leader_sends_no_end_before_it_knows() {
    let mut world = with_dead_host();
    world.change_leader();
    world.is_known = false;
    world.end("host_down", "host/host1");
    assert_eq!(world.after(HOUR), NOTHING);
    world.is_known = true;
    world.wake();
    assert_eq!(world.after(30), ["Ended host/host1"]);
}

#[test]
fn lasting_problems_share_one_daily_reminder() {
    let mut world = with_dead_host();
    world.pass(HOUR);
    world.begin("backup_failed", "vm/web");
    assert_eq!(world.after(22 * HOUR), ["Began vm/web"]);
    for _ in 0..2 {
        assert_eq!(world.after(24 * HOUR), ["Continues host/host1, Continues vm/web"]);
    }
}

#[test]
fn a_rise_in_severity_is_sent_once_and_reaches_critical_targets() {
    let mut world = World::new();
    world.add_target("pager", Severity::Critical);
    world.begin("pool_nearly_full", "pool/a");
    world.begin("pool_nearly_full", "pool/b");
    assert_eq!(world.after(320), ["Began pool/a, Began pool/b"]);
    for severity in [Severity::Critical, Severity::Warning, Severity::Critical] {
        world.begin("pool_nearly_full", "pool/a").set_severity(severity);
        world.pass(60);
    }
    assert_eq!(world.after(0), ["Began pool/a"]);
    world.end("pool_nearly_full", "pool/a");
    world.end("pool_nearly_full", "pool/b");
    assert_eq!(world.after(30), ["Ended pool/a, Ended pool/b"]);
    assert_eq!(summaries(&world.take("pager")), ["Began pool/a", "Ended pool/a"]);
}

#[test]
fn a_flapping_problem_stays_open() {
    let mut world = World::new();
    for _ in 0..100 {
        world.begin("host_down", "host/host1");
        world.pass(60);
        world.end("host_down", "host/host1");
        world.pass(60);
    }
    let (began, ended) = ("Began host/host1", "Ended host/host1");
    assert_eq!(world.after(0), [began, ended, began, ended, began]);
    assert_eq!(world.after(HOUR), [ended]);
}

#[test]
fn a_crashing_guest_is_reported_once_an_hour() {
    let mut world = World::new();
    for _ in 0..70 {
        world.crash("web");
        world.pass(60);
    }
    let titles: Vec<_> = world
        .take("ops")
        .into_iter()
        .map(|message| message.title)
        .collect();
    assert_eq!(titles, ["VM web has crashed", "VM web has crashed 60 times"]);
}

#[test]
fn a_stream_of_problems_is_paced_but_a_dead_host_is_not() {
    let mut world = World::new();
    for number in 0..120 {
        world.begin("backup_failed", &format!("vm/vm{number}"));
        world.pass(30);
    }
    // The burst of twelve, and one for each five minutes.
    assert_eq!(world.after(0).len(), 23);
    world.pass(15);
    world.begin("host_down", "host/host1");
    world.pass(30);
    assert_eq!(statuses(&world.take("ops"), "host/host1"), [Status::Began]);
}

#[test]
fn a_planned_problem_is_sent_only_if_it_outlasts_the_maintenance() {
    let mut world = World::new();
    for host in ["host/host1", "host/host2"] {
        world.begin("host_down", host).planned = true;
    }
    assert_eq!(world.after(HOUR), NOTHING);
    for host in ["host/host1", "host/host2"] {
        world.begin("host_down", host).planned = false;
    }
    assert_eq!(world.after(12), NOTHING);
    world.end("host_down", "host/host2");
    assert_eq!(world.after(HOUR), ["Began host/host1"]);
}

#[test]
fn a_silence_holds_back_a_problem_until_it_expires() {
    let mut world = with_dead_host();
    world.silence("host/host1", 30 * HOUR);
    world.silence("host/host2", 30 * HOUR);
    world.begin("host_down", "host/host2");
    world.fail_over("host2", 3);
    assert_eq!(world.after(30 * HOUR - 1), NOTHING);
    world.change_leader();
    assert_eq!(world.after(30), ["Began host/host2, Continues host/host1"]);
    world.silence("host/host1", HOUR);
    world.end("host_down", "host/host1");
    assert_eq!(world.after(2 * HOUR), NOTHING);
}

#[test]
fn the_silence_of_a_rack_holds_back_the_effects_of_its_hosts() {
    let mut world = World::new();
    world.silence("rack/r1", 2 * HOUR);
    world.begin("domain_lost", "rack/r1");
    world.begin("host_down", "host/host1").caused_by = "domain_lost rack/r1".into();
    world.begin("vm_unknown", "vm/web").caused_by = "host_down host/host1".into();
    world.fail_over("host1", 2);
    assert_eq!(world.after(HOUR), NOTHING);
    assert_eq!(
        world.after(2 * HOUR),
        ["Began rack/r1, Began host/host1, Began vm/web"]
    );
}

#[test]
fn only_a_target_with_new_settings_gets_the_open_problems_again() {
    let mut world = with_dead_host();
    world.change_url("ops", "https://hooks.example.com/drover", false);
    assert_eq!(world.after(HOUR), NOTHING);
    world.change_url("ops", "https://hooks.example.com/other", false);
    assert_eq!(world.after(HOUR), ["Began host/host1"]);
}

#[test]
fn a_new_target_gets_the_current_problems_and_nothing_older() {
    let mut world = with_dead_host();
    world.begin("backup_failed", "vm/db");
    world.pass(30);
    world.end("backup_failed", "vm/db");
    world.pass(30);
    world.crash("web");
    world.add_target("chat", Severity::Warning);
    world.pass(HOUR);
    assert_eq!(summaries(&world.take("chat")), ["Began host/host1"]);
    assert_eq!(world.after(0), ["Began vm/db", "Ended vm/db", "Happened vm/web"]);
}

#[test]
fn a_target_that_was_away_catches_up_without_delaying_the_others() {
    let mut world = World::new();
    world.add_target("chat", Severity::Warning);
    world.away.insert("chat");
    world.begin("host_down", "host/host1");
    assert_eq!(world.after(30), ["Began host/host1"]);
    assert_eq!(world.state.notify_failure("chat").unwrap().message, "refused");
    world.begin("notify_target_failing", "notify/chat");
    assert_eq!(world.after(HOUR), ["Began notify/chat"]);
    world.end("host_down", "host/host1");
    world.begin("backup_failed", "vm/db");
    world.pass(2 * HOUR);
    world.away.clear();
    world.pass(10);
    let messages = world.take("chat");
    assert_eq!(summaries(&messages), ["Began vm/db, Ended host/host1"]);
    assert_eq!(
        messages[0].title,
        "backup_failed vm/db; resolved: host_down host/host1"
    );
    assert_eq!(messages[0].severity, Severity::Warning);
    assert_eq!(world.state.notify_failure("chat"), None);
}

/// The target "ops" fails, and has missed a dead host and a failover.
fn with_failing_target() -> World {
    let mut world = World::new();
    world.away.insert("ops");
    world.begin("host_down", "host/host1");
    world.fail_over("host1", 1);
    assert_eq!(world.after(60), NOTHING);
    world
}

#[test]
fn a_repaired_target_gets_the_failovers_that_it_has_missed() {
    for skip_test in [false, true] {
        let mut world = with_failing_target();
        world.change_url("ops", "https://hooks.example.com/new", skip_test);
        assert_eq!(world.state.notify_failure("ops").is_some(), skip_test);
        world.away.clear();
        assert_eq!(world.after(HOUR), ["Began host/host1, Happened vm/host1-0"]);
    }
}

#[test]
fn new_settings_end_the_pause_before_a_retry() {
    let mut world = with_failing_target();
    let notice = world.state.delivery("ops").unwrap().pending;
    let tried = settings_of(&world.state, "ops").unwrap();
    world.change_url("ops", &tried.0.url, true);
    assert!(!is_retry_due(&world.state, "ops", notice, &tried));
    world.change_url("ops", "https://hooks.example.com/new", true);
    assert!(is_retry_due(&world.state, "ops", notice, &tried));
    let tried = settings_of(&world.state, "ops").unwrap();
    assert!(!is_retry_due(&world.state, "ops", notice, &tried));
}

#[test]
fn the_next_leader_repeats_an_unconfirmed_message_with_its_id() {
    let mut world = World::new();
    world.loses_results = true;
    world.begin("host_down", "host/host1");
    world.pass(26);
    world.change_leader();
    world.begin("backup_failed", "vm/db");
    world.pass(20);
    world.loses_results = false;
    world.pass(20);
    let mut messages = world.take("ops");
    assert!(messages.len() > 2);
    messages.dedup();
    assert_eq!(summaries(&messages), ["Began host/host1", "Began vm/db"]);
    assert_ne!(messages[0].id, messages[1].id);
}

#[test]
fn a_real_failover_is_reported_with_its_host_and_silenced_with_it() {
    for (is_silenced, expected) in [
        (false, &["Began host/host1, Happened vm/web"][..]),
        (true, &[][..]),
    ] {
        let mut world = World::new();
        let mut spec = vm_spec("web", 128);
        spec.set_restart(RestartPolicy::OnFailure);
        world.apply(Kind::CreateVm(CreateVm {
            spec: Some(spec),
            start: true,
        }));
        world.apply(Kind::PlaceVm(PlaceVm {
            vm: "web".into(),
            host: "host1".into(),
            expected_epoch: 0,
        }));
        if is_silenced {
            world.silence("host/host1", HOUR);
        }
        world.apply(Kind::HostDown(HostDown { host: "host1".into() }));
        world.apply(Kind::FailOverVm(FailOverVm {
            vm: "web".into(),
            expected_epoch: 1,
            host: "host2".into(),
            reason: None,
        }));
        world.begin("host_down", "host/host1");
        assert_eq!(world.after(600), expected);
    }
}

#[test]
fn a_lost_rack_with_its_failovers_is_one_message() {
    let mut world = World::new();
    for host in (0..8).map(|number| format!("h{number}")) {
        world.begin("host_down", &format!("host/{host}")).caused_by = "domain_lost rack/r1".into();
        world.fail_over(&host, 20);
        world.pass(1);
    }
    world.begin("domain_lost", "rack/r1");
    world.pass(HOUR);
    let titles: Vec<_> = world
        .take("ops")
        .into_iter()
        .map(|message| message.title)
        .collect();
    assert_eq!(titles, ["domain_lost rack/r1; 8 hosts are down; 160 failovers"]);
}

/// Loses 100 hosts with 20 VMs each within ten seconds. Half of the VMs fail over, and the others find no room.
fn lose_100_hosts(world: &mut World) {
    for number in 0..100 {
        let host = format!("h{number}");
        world.begin("host_down", &format!("host/{host}"));
        for vm in 10..20 {
            for kind in ["vm_waits", "backup_overdue"] {
                world.begin(kind, &format!("vm/{host}-{vm}")).caused_by = format!("host_down host/{host}");
            }
        }
        world.pass(u64::from(number % 10 == 9));
    }
    for kind in [
        "failover_at_risk",
        "no_spare_capacity",
        "ceph_error",
        "ceph_near_full",
        "ceph_degraded",
    ] {
        world.begin(kind, "cluster");
    }
    for number in 0..100 {
        world.fail_over(&format!("h{number}"), 10);
        world.pass(if number % 10 == 9 { 10 } else { 0 });
    }
}

#[test]
fn losing_100_hosts_sends_three_messages_to_each_target() {
    let mut world = World::new();
    world.add_target("pager", Severity::Critical);
    let (began_ms, entries) = (world.now_ms(), world.log_entries);
    lose_100_hosts(&mut world);
    world.pass(600);
    world.change_leader();
    world.pass(6 * HOUR);
    for target in ["ops", "pager"] {
        let messages = world.take(target);
        assert_eq!(messages.len(), 3, "{target}");
        assert!(
            messages[0].title.starts_with("100 hosts are down"),
            "{}",
            messages[0].title
        );
        assert_eq!(messages[0].time_ms - began_ms, 25_000);
        assert!(
            messages[2].title.contains("1000 VMs have overdue backups"),
            "{}",
            messages[2].title
        );
    }
    // Three notices, each with two results.
    assert_eq!(world.log_entries - entries, 9);
    assert_eq!(
        world.state.notices().current.len(),
        105 + 2 * (PROBLEMS_OF_KIND_MAX + 1)
    );
}

#[test]
fn a_late_critical_problem_takes_the_place_of_the_last_update_of_an_outage() {
    let mut world = World::new();
    world.add_target("pager", Severity::Critical);
    lose_100_hosts(&mut world);
    world.pass(600);
    world.begin("ceph_no_answer", "ceph/f1");
    world.pass(140);
    for target in ["ops", "pager"] {
        let messages = world.take(target);
        assert_eq!(messages.len(), 3, "{target}");
        assert_eq!(statuses(&messages[2..], "ceph/f1"), [Status::Began]);
    }
    world.change_leader();
    assert_eq!(world.after(6 * HOUR), NOTHING);
    assert_eq!(summaries(&world.take("pager")), NOTHING);
}

#[test]
fn late_effects_of_an_outage_wait_for_the_reminder_but_unrelated_problems_do_not() {
    let mut world = World::new();
    for number in 0..11 {
        world.begin("host_down", &format!("host/h{number}"));
    }
    world.begin("no_spare_capacity", "cluster");
    world.begin("ceph_warning", "ceph/f1");
    assert_eq!(world.after(HOUR).len(), 3);
    for (kind, subject) in [("disk_trouble", "vm/db"), ("backup_failed", "vm/shop")] {
        world.begin(kind, subject);
        assert_eq!(world.after(30), [format!("Began {subject}")]);
    }

    world.begin("backup_overdue", "vm/web").caused_by = "host_down host/h3".into();
    world.fail_over("h4", 1);
    world.end("no_spare_capacity", "cluster");
    assert_eq!(world.after(22 * HOUR), NOTHING);
    let reminders = world.after(2 * HOUR);
    assert_eq!(reminders.len(), 1);
    for entry in ["Began vm/web", "Happened vm/h4-0", "Ended cluster"] {
        assert!(reminders[0].contains(entry), "{reminders:?}");
    }
    world.end("host_down", "host/h0");
    assert_eq!(world.after(30), ["Ended host/h0"]);
}

#[test]
fn an_unrelated_problem_that_began_with_an_outage_is_sent_after_its_delay() {
    let mut world = World::new();
    lose_100_hosts(&mut world);
    world.begin("certificate_ends", "host/h200");
    assert_eq!(world.after(HOUR - 60).len(), 3);
    assert_eq!(world.after(120), ["Began host/h200"]);
}

#[test]
fn an_outage_does_not_delay_another_dead_host_or_the_return_of_all() {
    let mut world = World::new();
    for number in 0..10 {
        world.begin("host_down", &format!("host/h{number}"));
    }
    assert_eq!(world.after(60).len(), 1);
    world.begin("host_down", "host/late");
    assert_eq!(world.after(30), ["Began host/late"]);
    world.problems.clear();
    world.wake();
    world.pass(30);
    assert_eq!(world.take("ops")[0].title, "11 hosts are down");
}

#[test]
fn a_lost_host_is_named_however_many_are_lost_already() {
    for kind in ["host_down", "host_unreachable"] {
        let mut world = World::new();
        for number in 0..2 * PROBLEMS_OF_KIND_MAX {
            world.begin(kind, &format!("host/h{number}"));
        }
        assert_eq!(world.after(HOUR).len(), 1);
        world.change_leader();
        world.end(kind, "host/h200");
        world.begin(kind, "host/late");
        assert_eq!(world.after(30), ["Began host/late, Ended host/h200"]);
    }
}

#[test]
fn more_problems_beyond_the_limit_of_their_kind_are_sent_after_its_delay() {
    let mut world = World::new();
    world.add_target("pager", Severity::Critical);
    let kinds = ["vm_unresponsive", "vm_failed"];
    for kind in kinds {
        for number in 0..PROBLEMS_OF_KIND_MAX + 2 {
            world.begin(kind, &format!("vm/vm{number}"));
        }
    }
    assert_eq!(world.after(HOUR).len(), 1);
    world.take("pager");
    world.change_leader();
    world.begin("vm_failed", "vm/brief");
    assert_eq!(world.after(59), NOTHING);
    world.end("vm_failed", "vm/brief");
    assert_eq!(world.after(HOUR), NOTHING);

    for kind in kinds {
        world.begin(kind, "vm/late");
        assert_eq!(world.after(80), ["Began cluster"], "{kind}");
    }
    assert_eq!(world.after(HOUR), NOTHING);
    let paged = world.take("pager");
    assert_eq!(summaries(&paged), ["Began cluster"]);
    assert_eq!(paged[0].title, "3 more VMs do not respond");
}

#[test]
fn an_unrelated_critical_problem_does_not_wait_for_the_last_update_of_an_outage() {
    let mut world = World::new();
    for number in 0..10 {
        world.begin("host_down", &format!("host/h{number}"));
    }
    world.begin("no_spare_capacity", "cluster");
    assert_eq!(world.after(420).len(), 2);
    world.begin("vm_failed", "vm/web");
    assert_eq!(world.after(120), NOTHING);
    world.begin("disk_trouble", "vm/db");
    assert_eq!(world.after(30), ["Began vm/db, Began vm/web"]);
}

#[test]
fn a_step_of_the_clock_neither_repeats_nor_blocks_messages() {
    for offset_ms in [-400 * 86_400_000, 400 * 86_400_000] {
        let mut world = with_dead_host();
        world.apply(Kind::SetClock(SetClock {
            offset_ms,
            skews: Vec::new(),
        }));
        world.begin("backup_failed", "vm/db");
        assert_eq!(world.after(23 * HOUR), ["Began vm/db"]);
        assert_eq!(world.after(2 * HOUR), ["Continues host/host1, Continues vm/db"]);
    }
}

#[test]
fn the_result_of_a_maintenance_run_is_sent_once() {
    let mut world = World::new();
    let result = (
        "cluster/c0ffee".to_owned(),
        "maintenance run 1 is done".to_owned(),
    );
    world.add_events("maintenance.ended", [result]);
    assert_eq!(world.after(30), ["Happened cluster"]);
    assert_eq!(world.after(25 * HOUR), NOTHING);
}
