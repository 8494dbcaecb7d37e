//! Runs in which the hosts update themselves, users' commands for them, and their schedule.

use drover_proto::Code;
use drover_proto::v1::command::Kind;
use drover_proto::v1::{
    CordonHostRequest, HostUpdates, MaintenanceSchedule, MaintenanceState as RunState,
    MaintenanceStep as Step, OnStuck, SetMaintenanceScheduleRequest, StartMaintenance, UpdateAction,
    VmmBuild,
};
use drover_state::limits::MAINTENANCE_RUNS_MAX;

use super::site::*;
use crate::common::*;

pub(super) fn cordon(host: &str) -> Kind {
    Kind::CordonHost(CordonHostRequest {
        name: host.into(),
        reason: "new fans".into(),
        ..CordonHostRequest::default()
    })
}

fn results(site: &Site) -> Vec<String> {
    site.run().hosts.iter().map(|entry| entry.summary()).collect()
}

#[test]
fn run_updates_one_host_at_a_time_and_brings_the_vms_back() {
    let mut site = Site::new(3, 2);
    site.updates.get_mut("host2").unwrap().packages = 1;
    site.start(options(|_| {}));
    assert_eq!(site.finish(), RunState::Done);
    assert_eq!(
        site.done,
        [
            "install host1",
            "reboot host1",
            "install host2",
            "install host3",
            "reboot host3"
        ]
    );
    assert_eq!(
        results(&site),
        [
            "host1 is done: 3 packages updated, rebooted into kernel 6.1.0-2",
            "host2 is done: 1 package updated, not rebooted",
            "host3 is done: 3 packages updated, rebooted into kernel 6.1.0-2",
        ]
    );
    assert_eq!((site.most_out, site.cordoned().len()), (1, 0));
    assert_eq!(
        ["vm1-2", "vm2-1", "vm3-2"].map(|vm| site.host_of(vm)),
        ["host1", "host2", "host3"]
    );
    let events = site.c.state.events_after(0, usize::MAX);
    let ends: Vec<_> = events.filter(|event| event.kind == "maintenance.ended").collect();
    assert!(
        matches!(ends[..], [end] if end.message.ends_with("3 of 3 hosts maintained, 2 rebooted")),
        "{ends:?}"
    );
}

#[test]
fn host_is_drained_only_if_it_needs_something() {
    let needs = |fill: fn(&mut HostUpdates)| {
        let mut updates = HostUpdates::default();
        fill(&mut updates);
        updates
    };
    let cases = [
        (needs(|_| {}), &[][..]),
        (needs(|updates| updates.drover_packages = 3), &[]),
        (
            needs(|updates| updates.reboot_needed = true),
            &["install host1", "reboot host1"],
        ),
        (
            needs(|updates| updates.ceph_restart_needed = true),
            &["install host1", "reboot host1"],
        ),
    ];
    for (updates, done) in cases {
        let mut site = Site::new(2, 1);
        site.updates.insert("host1".into(), updates);
        site.start(options(|options| options.hosts = names(&["host1"])));
        assert_eq!(site.finish(), RunState::Done);
        assert_eq!(site.done, done);
        assert_eq!(site.targets("vm1-1").is_empty(), done.is_empty());
    }
}

#[test]
fn second_run_is_refused() {
    let mut site = Site::new(3, 1);
    site.start(options(|_| {}));
    let second =
        Kind::StartMaintenance(site.start_command(options(|options| options.hosts = names(&["host3"]))));
    assert_eq!(site.c.refused(second.clone()), Code::Maintenance);
    site.c.ok(pause());
    assert_eq!(site.c.refused(second), Code::Maintenance);
}

#[test]
fn bad_options_are_refused_with_their_field() {
    let mut site = Site::new(2, 0);
    let cases = [
        (
            options(|options| options.hosts = names(&["host9"])),
            Code::HostNotFound,
            "hosts",
        ),
        (
            options(|options| options.skip = names(&["host9"])),
            Code::HostNotFound,
            "skip",
        ),
        (
            options(|options| options.skip = names(&["host1", "host2"])),
            Code::HostNotFound,
            "skip",
        ),
        (
            options(|options| options.label = "rack=a".into()),
            Code::HostNotFound,
            "label",
        ),
        (
            options(|options| options.parallel = 65),
            Code::InvalidArgument,
            "parallel",
        ),
        (
            options(|options| (options.parallel, options.rotate) = (2, true)),
            Code::InvalidArgument,
            "parallel",
        ),
        (
            options(|options| options.on_stuck = 9),
            Code::InvalidArgument,
            "on_stuck",
        ),
    ];
    for (options, code, field) in cases {
        let fault = site.c.fault(Kind::StartMaintenance(site.start_command(options)));
        assert_eq!((fault.code, fault.field.as_str()), (code, field), "{fault}");
    }
    assert_eq!(site.c.refused(pause()), Code::MaintenanceNotFound);
}

#[test]
fn run_refuses_hosts_that_are_down_or_cordoned_unless_it_skips_them() {
    for (command, code) in [
        (cordon("host2"), Code::Cordoned),
        (host_down("host2"), Code::HostDown),
    ] {
        let mut site = Site::new(3, 0);
        site.c.ok(command);
        let fault = site.try_start(options(|_| {})).unwrap_err();
        assert!(
            fault.code == code && fault.message.contains("--skip host2"),
            "{fault}"
        );
        site.start(options(|options| options.skip = names(&["host2"])));
        assert_eq!(site.finish(), RunState::Done);
        assert!(
            site.run().summary().ends_with("skipped: host2"),
            "{}",
            site.run().summary()
        );
        site.start(options(|options| options.hosts = names(&["host3"])));
        assert_eq!(site.finish(), RunState::Done);
    }
}

#[test]
fn paused_run_begins_nothing_but_brings_its_host_back() {
    for (step, done) in [(Step::Draining, 0), (Step::Updating, 1), (Step::Rebooting, 2)] {
        let mut site = Site::new(3, 1);
        site.start(options(|_| {}));
        site.until_step("host1", step);
        if step == Step::Rebooting {
            site.until(|site| !site.c.state.host_is_up("host1"));
        }
        site.c.ok(pause());
        site.rounds(20);
        assert_eq!(site.done.len(), done, "{step:?}");
        assert_eq!(site.step("host1") == Step::Done, step == Step::Rebooting);
        assert_eq!(site.step("host2"), Step::Ready);
        site.c.ok(resume(&[]));
        assert_eq!((site.finish(), site.done.len()), (RunState::Done, 6));
    }
}

#[test]
fn host_that_a_user_restores_during_a_pause_is_drained_again() {
    let mut site = Site::new(3, 1);
    site.start(options(|_| {}));
    site.until_step("host1", Step::Updating);
    assert_eq!(site.c.refused(restore_host("host1")), Code::Maintenance);
    site.c.ok(pause());
    assert_eq!(
        site.c.refused(restore_host("host1")),
        Code::Maintenance,
        "it is still installing"
    );
    site.round();
    site.c.ok(restore_host("host1"));
    site.settle();
    site.c.ok(resume(&[]));
    assert_eq!(site.finish(), RunState::Done);
    assert_eq!(site.done[..3], ["install host1", "install host1", "reboot host1"]);
}

#[test]
fn new_run_finishes_the_host_that_an_aborted_one_has_left_out_first() {
    let mut site = Site::new(3, 1);
    site.start(options(|_| {}));
    site.until_step("host2", Step::Updating);
    site.c.ok(abort_run());
    assert!(
        site.reason().1.ends_with("`ctl host restore`: host2"),
        "{:?}",
        site.reason()
    );
    let fault = site
        .try_start(options(|options| options.hosts = names(&["host3"])))
        .unwrap_err();
    assert!(
        fault.code == Code::Maintenance && fault.message.starts_with("host2 is still out"),
        "{fault}"
    );
    site.start(options(|options| options.hosts = names(&["host3", "host2"])));
    assert_eq!(site.finish(), RunState::Done);
    assert_eq!(
        site.done[2..],
        ["install host2", "reboot host2", "install host3", "reboot host3"]
    );
    assert_eq!((site.most_out, site.host_of("vm2-1")), (1, "host2"));
}

#[test]
fn hosts_go_together_unless_they_run_a_controller() {
    let mut site = Site::new(6, 1);
    site.controller_hosts = names(&["host2"]);
    site.start(options(|options| options.parallel = 2));
    site.until_step("host2", Step::Done);
    assert_eq!(site.done[..2], ["install host2", "reboot host2"]);
    assert_eq!((site.finish(), site.most_out), (RunState::Done, 2));
    assert!((1..=6).all(|number| site.host_of(&format!("vm{number}-1")) == format!("host{number}")));
}

#[test]
fn hosts_go_together_only_while_their_vms_find_room() {
    let mut site = Site::new(3, 1);
    site.start(options(|options| options.parallel = 3));
    assert_eq!((site.finish(), site.most_out), (RunState::Done, 2));
}

#[test]
fn abort_does_not_let_a_missed_scheduled_time_start_the_next_run() {
    let mut site = Site::new(3, 0);
    start_scheduled(&mut site);
    site.c.now_ms += 3_600_000;
    site.c.ok(abort_run());
    assert_eq!(
        site.c.state.maintenance_schedule().unwrap().since_ms,
        site.run().changed_ms
    );
}

#[test]
fn scheduled_run_with_a_failure_expires_once_its_host_is_restored() {
    let mut site = Site::new(3, 1);
    site.busy.insert("vm1-1".into());
    start_scheduled(&mut site);
    site.rounds(70);
    assert_eq!(site.run().state(), RunState::Paused);
    site.c.ok(restore_host("host1"));
    site.round();
    assert_eq!(site.run().state(), RunState::Expired);
}

#[test]
fn drover_is_upgraded_on_the_controllers_first_and_the_vmms_last() {
    let mut site = Site::new(3, 1);
    site.controller_hosts = names(&["host3"]);
    for updates in site.updates.values_mut() {
        (updates.packages, updates.drover_packages) = (0, 3);
    }
    site.updates.get_mut("host2").unwrap().drover_packages = 0;
    let start = StartMaintenance {
        unpatched_controllers: names(&["c9"]),
        ..site.start_command(options(|options| options.with_drover = true))
    };
    site.c.ok(Kind::StartMaintenance(start));
    assert_eq!(
        (site.finish(), &site.done),
        (RunState::Paused, &names(&["install host3"]))
    );
    let (code, message) = site.reason();
    assert!(
        code == Code::UpgradeOrder && message.contains("cannot upgrade c9"),
        "{message}"
    );
    let mut spec = site.spec("host2");
    spec.vmm = Some(VmmBuild {
        build: "b2".into(),
        ..vmm_build()
    });
    site.c.ok(Kind::RegisterHost(spec.clone()));
    site.busy.insert("vm2-1".into());
    site.c.ok(resume(&[]));
    assert_eq!(site.finish(), RunState::Paused);
    assert!(
        site.reason().1.starts_with("the VMM of vm2-1 cannot be upgraded"),
        "{:?}",
        site.reason()
    );
    site.busy.clear();
    site.c.ok(resume(&[]));
    assert_eq!(
        (site.finish(), &site.c.vm("vm2-1").vmm),
        (RunState::Done, &spec.vmm)
    );
    assert!(
        site.run()
            .summary()
            .ends_with("controllers not patched (no agent): c9")
    );
}

#[test]
fn only_the_last_runs_are_kept() {
    let mut site = Site::new(1, 0);
    for _ in 0..=MAINTENANCE_RUNS_MAX {
        site.start(options(|_| {}));
        site.c.ok(abort_run());
    }
    let numbers: Vec<u64> = site.c.state.maintenance_runs().map(|run| run.number).collect();
    assert_eq!(numbers, Vec::from_iter(2..=MAINTENANCE_RUNS_MAX as u64 + 1));
}

fn schedule(fill: impl FnOnce(&mut MaintenanceSchedule)) -> Kind {
    let mut schedule = MaintenanceSchedule {
        time: "03:00".into(),
        window_ms: 60_000,
        ..MaintenanceSchedule::default()
    };
    fill(&mut schedule);
    Kind::SetMaintenanceSchedule(SetMaintenanceScheduleRequest {
        schedule: Some(schedule),
        ..SetMaintenanceScheduleRequest::default()
    })
}

/// Sets a schedule with a window of a minute, and starts its run.
fn start_scheduled(site: &mut Site) -> Kind {
    site.c.ok(schedule(|_| {}));
    let start = Kind::StartMaintenance(StartMaintenance {
        scheduled_ms: site.c.now_ms + 1,
        ..StartMaintenance::default()
    });
    site.as_leader(start.clone()).unwrap();
    start
}

#[test]
fn bad_schedule_is_refused_with_its_field() {
    let mut site = Site::new(1, 0);
    let cases = [
        (schedule(|schedule| schedule.time = "3am".into()), "time"),
        (schedule(|schedule| schedule.days = names(&["sunday"])), "days"),
        (schedule(|schedule| schedule.window_ms = 1), "window_ms"),
        (
            schedule(|schedule| schedule.options = Some(options(|of| of.hosts = names(&["x"])))),
            "hosts",
        ),
    ];
    for (command, field) in cases {
        assert_eq!(site.c.fault(command).field, field);
    }
}

#[test]
fn scheduled_run_skips_a_cordoned_host_and_starts_once() {
    let mut site = Site::new(3, 1);
    site.c.ok(drain("host2", OnStuck::Fail));
    site.settle();
    let start = start_scheduled(&mut site);
    assert_eq!(site.finish(), RunState::Done);
    assert!(results(&site)[1].starts_with("host2 was skipped: host2 is already cordoned by user/test"));
    assert_eq!(
        (site.cordoned(), site.run().requested_by.as_str()),
        (vec!["host2"], "schedule")
    );
    assert_eq!(site.as_leader(start).unwrap_err().code, Code::Changed);
}

#[test]
fn scheduled_run_finishes_its_host_but_begins_none_after_the_window() {
    let mut site = Site::new(3, 1);
    site.mishaps
        .insert("host1".into(), Mishap::Hangs(UpdateAction::Install));
    start_scheduled(&mut site);
    site.rounds(70);
    assert_eq!(site.run().state(), RunState::Running);
    site.mishaps.clear();
    assert_eq!(
        (site.finish(), site.done.len(), site.cordoned().len()),
        (RunState::Expired, 2, 0)
    );
    assert!(site.run().summary().ends_with("not finished: host2, host3"));

    site.start(options(|_| {}));
    let order: Vec<&str> = site.run().hosts.iter().map(|entry| entry.host.as_str()).collect();
    assert_eq!(
        order,
        ["host2", "host3", "host1"],
        "the next run goes on where this one has ended"
    );
}

#[test]
fn scheduled_run_that_cannot_begin_pauses_and_reports_that_at_its_end() {
    let mut site = Site::new(3, 0);
    site.c.ok(host_down("host3"));
    start_scheduled(&mut site);
    assert_eq!(site.finish(), RunState::Paused);
    site.until(|site| site.run().state() == RunState::Expired);
    assert!(
        site.done.is_empty() && site.reason().1.contains("host3 is down"),
        "{:?}",
        site.reason()
    );
}
