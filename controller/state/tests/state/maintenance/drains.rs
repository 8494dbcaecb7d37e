//! A drain's choice of targets, what it names as holding it up, and where VMs end after maintenance.

use std::collections::BTreeMap;

use drover_proto::Code;
use drover_proto::v1::command::Kind;
use drover_proto::v1::{Drain, DrainPhase, OnStuck, RestartPolicy, ShutdownVm, VmState};
use drover_state::{drain_phase, shown_drain};
use proptest::prelude::*;

use super::site::*;
use crate::common::*;

fn shown(site: &Site, host: &str) -> Drain {
    shown_drain(&site.c.state, site.c.state.host(host).unwrap()).unwrap()
}

/// `hosts` hosts, of which host1 runs the VM db.
fn site_with_db(hosts: usize) -> Site {
    let mut site = Site::new(hosts, 0);
    site.add_vm("db", "host1", |spec| spec.set_restart(RestartPolicy::Never));
    site
}

fn shut_down(force_after_ms: u64) -> Kind {
    let name = "db".into();
    Kind::ShutdownVm(ShutdownVm { name, force_after_ms })
}

fn pin(vm: &str, host: &str) -> Kind {
    update(vm, |change| change.host = Some(host.into()))
}

#[test]
fn drain_tries_every_suitable_host_before_it_stops_a_guest() {
    let mut site = site_with_db(6);
    site.broken.extend(names(&["host2", "host3", "host4", "host5"]));
    site.c.ok(drain("host1", OnStuck::Stop));
    site.settle();
    assert_eq!(site.targets("db"), ["host2", "host3", "host4", "host5", "host6"]);
    assert_eq!((site.host_of("db"), site.c.epoch("db")), ("host6", 2));
}

#[test]
fn drain_avoids_a_host_that_has_failed_for_another_vm() {
    let mut site = Site::new(3, 0);
    for number in 1..=6 {
        site.add_vm(&format!("vm{number}"), "host1", |_| {});
    }
    site.broken.insert("host2".into());
    site.c.ok(drain("host1", OnStuck::Fail));
    site.settle();
    let failures = site
        .c
        .state
        .migrations()
        .filter(|migration| migration.to == "host2");
    assert_eq!(
        (shown(&site, "host1").phase(), failures.count()),
        (DrainPhase::Empty, 1)
    );
}

#[test]
fn failed_drain_names_the_hosts_that_it_has_tried() {
    let mut site = site_with_db(3);
    site.broken.extend(names(&["host2", "host3"]));
    site.c.ok(drain("host1", OnStuck::Fail));
    site.rounds(2);
    let wait = &shown(&site, "host1").waits[0].message;
    assert!(
        wait.starts_with("migration m1 of db to host2 has failed"),
        "{wait}"
    );
    site.settle();
    let why = shown(&site, "host1").reason.unwrap().message;
    assert!(why.contains("every suitable host (host2, host3)"), "{why}");
}

#[test]
fn guest_that_does_not_converge_is_not_tried_on_every_host() {
    let mut site = site_with_db(6);
    site.busy.insert("db".into());
    site.c.ok(drain("host1", OnStuck::Fail));
    site.settle();
    assert_eq!(site.targets("db").len(), 3);
}

#[test]
fn stopped_guest_starts_on_a_host_that_has_not_refused_it_and_returns() {
    let mut site = site_with_db(3);
    site.broken.insert("host2".into());
    site.busy.insert("db".into());
    site.c.ok(drain("host1", OnStuck::Stop));
    site.settle();
    site.until(|site| site.c.vm("db").state() == VmState::Running);
    assert_eq!(site.host_of("db"), "host3");
    site.busy.clear();
    site.c.ok(restore_host("host1"));
    site.settle();
    assert_eq!(site.host_of("db"), "host1");
}

#[test]
fn drain_reports_a_stopped_guest_that_does_not_run_again() {
    let mut site = site_with_db(2);
    site.broken.insert("host2".into());
    site.c.ok(drain("host1", OnStuck::Stop));
    site.settle();
    let entry = &shown(&site, "host1").vms[0];
    assert!(
        entry.was_stopped && entry.to.is_empty() && entry.reason.is_none(),
        "{entry:?}"
    );
    let empty = (site.c.state.events_after(0, usize::MAX))
        .find(|event| event.kind == "host.empty")
        .unwrap();
    assert!(
        empty.message.ends_with("have yet to run again: db"),
        "{}",
        empty.message
    );
    site.until(|site| site.c.vm("db").state() == VmState::Failed);
    let why = shown(&site, "host1").vms[0].reason.clone().unwrap();
    assert_eq!(why.code, Code::KernelInvalid.as_str());
    site.c.ok(stop("db"));
    assert_eq!(shown(&site, "host1").vms, []);
}

#[test]
fn guest_that_ignores_its_shutdown_migrates_and_returns() {
    for force_after_ms in [0, 3_600_000] {
        let mut site = site_with_db(2);
        site.deaf.insert("db".into());
        site.c.ok(shut_down(force_after_ms));
        site.c.ok(drain("host1", OnStuck::Fail));
        site.rounds(3);
        assert_eq!(
            (site.host_of("db"), shown(&site, "host1").phase()),
            ("host2", DrainPhase::Empty)
        );
        site.c.ok(restore_host("host1"));
        site.settle();
        assert_eq!(site.host_of("db"), "host1");
        site.deaf.clear();
        site.round();
        assert_eq!(
            site.c.vm("db").state(),
            VmState::Stopped,
            "the shutdown still holds"
        );
    }
}

#[test]
fn migration_does_not_repeat_a_shutdown_that_the_guest_has_received() {
    let asked = |site: &Site| drover_state::desired(&site.c.state, "host2").vms[0].shutdown;
    for (power_button_seq, expected) in [(0, 1), (1, 0)] {
        let mut site = site_with_db(2);
        site.deaf.insert("db".into());
        site.c.ok(shut_down(0));
        let Kind::ReportVm(mut running) = report("host1", "db", 1, VmState::Running) else {
            unreachable!()
        };
        running.devices.get_or_insert_default().power_button_seq = power_button_seq;
        site.c.ok(Kind::ReportVm(running));
        site.c.ok(drain("host1", OnStuck::Fail));
        site.settle();
        assert_eq!(asked(&site), expected);
        site.c.ok(shut_down(0));
        assert_eq!(asked(&site), 2);
    }
}

#[test]
fn drain_names_at_once_what_holds_it_up() {
    let cases = [
        (
            shut_down(60_000),
            "db is shutting down, and is forced off after 60 s; `ctl vm stop db`",
        ),
        (
            take("db", "nightly"),
            "of db is being taken; wait until it is complete, or delete it",
        ),
        (report("host1", "db", 1, VmState::Paused), "db is paused"),
        (stop("db"), "db waits for a report of its host"),
    ];
    for (command, words) in cases {
        let mut site = site_with_db(2);
        site.c.ok(command);
        site.c.ok(drain("host1", OnStuck::Fail));
        site.lead();
        let waits = shown(&site, "host1").waits;
        assert!(
            matches!(&waits[..], [why] if why.message.contains(words)),
            "{waits:?}"
        );
        site.c.now_ms = shown(&site, "host1").deadline_ms;
        site.lead();
        let why = shown(&site, "host1").reason.unwrap().message;
        assert!(why.contains(words), "{why}");
    }
}

#[test]
fn move_or_pin_after_a_drain_wins_over_the_restore() {
    for (decision, end) in [
        (plan("db", "host3"), "host3"),
        (pin("db", "host2"), "host2"),
        (pin("db", "host1"), "host1"),
    ] {
        let mut site = site_with_db(3);
        site.c.ok(drain("host1", OnStuck::Fail));
        site.settle();
        site.c.ok(decision);
        site.settle();
        site.c.ok(restore_host("host1"));
        site.settle();
        assert_eq!(site.host_of("db"), end);
    }
}

#[test]
fn vm_that_a_user_moves_for_a_drain_returns() {
    let mut site = site_with_db(3);
    site.c.ok(drain("host1", OnStuck::Fail));
    site.c.ok(plan("db", "host3"));
    site.settle();
    site.c.ok(restore_host("host1"));
    site.settle();
    assert_eq!(site.targets("db"), ["host3", "host1"]);
}

#[derive(Clone, Copy, Debug)]
enum Act {
    Drain(usize),
    Restore(usize),
    Move(usize, usize),
    /// Pins the VM to the host on which it runs.
    Pin(usize),
    /// The leader plans, and nothing has ended yet.
    Plan,
    Round,
}

const HOSTS: usize = 4;

fn act() -> impl Strategy<Value = Act> {
    prop_oneof![
        3 => (1..=HOSTS).prop_map(Act::Drain),
        3 => (1..=HOSTS).prop_map(Act::Restore),
        1 => (1..=HOSTS, 1..=HOSTS).prop_map(|(vm, host)| Act::Move(vm, host)),
        1 => (1..=HOSTS).prop_map(Act::Pin),
        2 => Just(Act::Plan),
        5 => Just(Act::Round),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn vm_ends_where_its_user_last_placed_it(acts in prop::collection::vec(act(), 0..40)) {
        let mut site = Site::new(HOSTS, 1);
        let (vm, host) = (|number| format!("vm{number}-1"), |number| format!("host{number}"));
        let mut homes: BTreeMap<String, String> = (1..=HOSTS).map(|number| (vm(number), host(number))).collect();
        for act in acts {
            match act {
                // One host stays open, so that every drain can end.
                Act::Drain(number) if site.cordoned().len() < HOSTS - 1 => {
                    site.c.ok(drain(&host(number), OnStuck::Fail));
                }
                Act::Drain(_) => {}
                Act::Restore(number) => drop(site.c.apply(restore_host(&host(number)))),
                Act::Move(number, to) => {
                    let helps_drain = site.cordoned().contains(&site.host_of(&vm(number)));
                    if site.c.apply(plan(&vm(number), &host(to))).is_ok() && !helps_drain {
                        homes.insert(vm(number), host(to));
                    }
                }
                Act::Pin(number) => {
                    let by_user = site.c.state.migration(&site.c.vm(&vm(number)).migration)
                        .is_some_and(|migration| migration.requested_by != "leader" && !migration.source_cordoned);
                    let here = site.host_of(&vm(number)).to_owned();
                    site.c.ok(pin(&vm(number), &here));
                    // A pin does not cancel the user's own migration.
                    if !by_user {
                        homes.insert(vm(number), here);
                    }
                }
                Act::Plan => site.lead(),
                Act::Round => site.round(),
            }
        }
        site.settle();
        for number in 1..=HOSTS {
            site.c.ok(restore_host(&host(number)));
        }
        site.settle();
        for (vm, home) in &homes {
            prop_assert_eq!(site.host_of(vm), home, "{} went to {:?}", vm, site.targets(vm));
        }
        prop_assert!(site.c.state.hosts().all(|host| drain_phase(host) == DrainPhase::Unspecified));
    }
}
