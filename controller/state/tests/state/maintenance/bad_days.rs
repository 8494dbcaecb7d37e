//! Failures during a run. Each pauses it or is survived, and none takes a second host out.

use drover_proto::Code;
use drover_proto::v1::command::Kind;
use drover_proto::v1::{
    AdvanceMaintenance, DrainHostRequest, HostSpec, MaintenanceState as RunState, MaintenanceStep as Step,
    OnStuck, PlacementRule, PlacementRuleKind, RemoveHostRequest, RestartPolicy, SetHostLabelsRequest,
    UpdateAction, UpdateResult, VmState,
};
use drover_state::desired;

use super::site::*;
use crate::common::*;

fn site_with_run(mishap: Option<Mishap>) -> Site {
    let mut site = Site::new(3, 2);
    site.mishaps
        .extend(mishap.map(|mishap| ("host1".to_owned(), mishap)));
    site.start(options(|options| options.timeout_ms = 30_000));
    site
}

#[test]
fn failure_pauses_the_run_at_its_host_and_a_resume_repeats_the_step() {
    use {Mishap::*, UpdateAction::*};
    let cases = [
        (
            Fails(Download),
            Code::UpdateFailed,
            "the download of the updates has failed",
        ),
        (
            Fails(Install),
            Code::UpdateFailed,
            "the installation of the updates has failed",
        ),
        (Fails(Reboot), Code::UpdateFailed, "the reboot has failed"),
        (Hangs(Download), Code::DeadlineExceeded, "has not downloaded"),
        (Hangs(Install), Code::DeadlineExceeded, "has not installed"),
        (Hangs(Reboot), Code::DeadlineExceeded, "has not rebooted"),
        (NeverReturns, Code::DeadlineExceeded, "has not returned"),
        (
            ReturnsWithoutPool,
            Code::HostDegraded,
            "maintenance: pool default;",
        ),
        (ReturnsWithoutKvm, Code::HostDegraded, "maintenance: KVM;"),
        (ReturnsBroken, Code::HostDegraded, "no VM can migrate to the host"),
    ];
    for (mishap, code, words) in cases {
        let mut site = site_with_run(Some(mishap));
        let healthy = site.spec("host1");
        assert_eq!(site.finish(), RunState::Paused, "{mishap:?}");
        site.rounds(5);
        let (found, message) = site.reason();
        assert!(
            found == code && message.starts_with("host1: ") && message.contains(words),
            "{mishap:?}: {message}"
        );
        let is_out = !matches!(mishap, Fails(Download) | Hangs(Download));
        assert_eq!(
            site.cordoned(),
            Vec::from_iter(is_out.then_some("host1")),
            "{mishap:?}"
        );
        assert_eq!(desired(&site.c.state, "host1").update_order, None, "{mishap:?}");
        assert!(site.c.state.vms().all(|vm| vm.state() == VmState::Running));
        if matches!(mishap, Fails(_)) {
            assert_eq!(site.run().hosts[0].output, "E: no space[2J left");
        }

        site.c.ok(resume(&[]));
        assert_eq!(
            (site.finish(), site.step("host2").is_out()),
            (RunState::Paused, false),
            "{mishap:?}"
        );

        site.mishaps.clear();
        site.broken.clear();
        let boot_id = site.spec("host1").boot_id;
        site.c.ok(Kind::RegisterHost(HostSpec { boot_id, ..healthy }));
        site.c.ok(resume(&[]));
        assert_eq!((site.finish(), site.most_out), (RunState::Done, 1), "{mishap:?}");
        assert_eq!(
            site.done.iter().filter(|done| *done == "reboot host1").count(),
            1,
            "{mishap:?}"
        );
        assert_eq!(
            ["vm1-1", "vm1-2"].map(|vm| site.host_of(vm)),
            ["host1"; 2],
            "{mishap:?}"
        );
    }
}

#[test]
fn run_goes_on_without_a_failed_host_only_on_request() {
    let mut site = site_with_run(Some(Mishap::NeverReturns));
    site.finish();
    assert!(site.run().remedy().unwrap().contains("--skip host1"));
    site.c.ok(resume(&["host1"]));
    assert_eq!(site.finish(), RunState::Done);
    assert_eq!(site.reason().1, "still cordoned until `ctl host restore`: host1");
    assert!(
        site.run().hosts[0]
            .summary()
            .starts_with("host1 was skipped: the host has not returned")
    );
}

#[test]
fn host_that_was_just_told_to_reboot_gets_no_vms_even_after_an_abort() {
    let mut site = site_with_run(Some(Mishap::Hangs(UpdateAction::Reboot)));
    site.until_step("host1", Step::Rebooting);
    site.c.ok(abort_run());
    assert_eq!(site.c.refused(restore_host("host1")), Code::Maintenance);
    site.rounds(60);
    site.c.ok(restore_host("host1"));
}

#[test]
fn new_run_can_replace_one_whose_host_has_not_returned() {
    let mut site = site_with_run(Some(Mishap::NeverReturns));
    site.until(|site| !site.c.state.host_is_up("host1"));
    site.c.ok(pause());
    let mut start = site.start_command(options(|options| options.skip = names(&["host1"])));
    start.asked.as_mut().unwrap().anew = true;
    site.c.ok(Kind::StartMaintenance(start));
    assert_eq!(site.run().number, 2);
}

#[test]
fn removed_host_is_skipped() {
    let mut site = Site::new(3, 0);
    site.mishaps.insert("host1".into(), Mishap::NeverReturns);
    site.start(options(|_| {}));
    site.until(|site| !site.c.state.host_is_up("host1"));
    site.updates.remove("host1");
    site.c.ok(Kind::RemoveHost(RemoveHostRequest {
        name: "host1".into(),
        ..RemoveHostRequest::default()
    }));
    assert_eq!(
        (site.finish(), site.step("host1")),
        (RunState::Done, Step::Skipped)
    );
}

#[test]
fn loss_or_drain_of_another_host_stops_the_run_before_each_further_step() {
    for (step, done) in [(Step::Draining, 0), (Step::Updating, 1), (Step::Rebooting, 2)] {
        for (command, code) in [
            (host_down("host4"), Code::HostDown),
            (drain("host4", OnStuck::Fail), Code::Cordoned),
        ] {
            let mut site = Site::new(4, 0);
            site.add_vm("db", "host1", |_| {});
            site.start(options(|options| options.hosts = names(&["host1", "host2"])));
            site.until_step("host1", step);
            site.c.ok(command);
            assert_eq!((site.finish(), site.reason().0), (RunState::Paused, code));
            site.c.ok(resume(&[]));
            site.rounds(10);
            assert_eq!(
                (site.done.len(), site.step("host2")),
                (done, Step::Ready),
                "{step:?}"
            );
            site.c.ok(resume(&["host4"]));
            assert_eq!(site.finish(), RunState::Done);
        }
    }
}

#[test]
fn run_gives_its_host_back_when_another_one_dies() {
    for step in [Step::Draining, Step::Updating] {
        let mut site = Site::new(3, 0);
        site.add_vm("db", "host1", |_| {});
        site.add_vm("ballast", "host3", |spec| spec.set_restart(RestartPolicy::Never));
        site.start(options(|_| {}));
        site.until_step("host1", step);
        site.c.ok(host_down("host3"));
        assert_eq!(
            (site.finish(), site.reason().0),
            (RunState::Paused, Code::HostDown)
        );
        site.settle();
        assert_eq!(
            (site.cordoned().len(), site.host_of("db")),
            (0, "host1"),
            "{step:?}"
        );
        site.c.ok(resume(&["host3"]));
        assert_eq!(site.finish(), RunState::Done);
        assert_eq!(site.done.iter().filter(|done| *done == "reboot host1").count(), 1);
    }
}

#[test]
fn run_does_not_lift_a_cordon_that_a_user_has_set_since() {
    let with_reason = Kind::DrainHost(DrainHostRequest {
        name: "host1".into(),
        reason: "bad DIMM".into(),
        on_stuck: OnStuck::Stop.into(),
        ..DrainHostRequest::default()
    });
    let commands = [
        (with_reason, RunState::Paused),
        (drain("host1", OnStuck::Unspecified), RunState::Paused),
        (drain("host1", OnStuck::Stop), RunState::Done),
    ];
    for (command, expected) in commands {
        for step in [Step::Draining, Step::Updating] {
            let mut site = site_with_run(None);
            site.until_step("host1", step);
            site.c.ok(command.clone());
            assert_eq!(site.finish(), expected, "{step:?} {command:?}");
            if expected == RunState::Paused {
                assert_eq!(
                    (site.reason().0, site.cordoned()),
                    (Code::Cordoned, vec!["host1"])
                );
                assert!(!site.done.contains(&"reboot host1".to_owned()));
            }
        }
    }
}

#[test]
fn host_that_was_away_does_not_reboot_late_without_new_checks() {
    let order = |site: &Site| desired(&site.c.state, "host1").update_order;
    let mut site = Site::new(3, 0);
    site.mishaps
        .insert("host1".into(), Mishap::Hangs(UpdateAction::Reboot));
    site.start(options(|_| {}));
    site.until_step("host1", Step::Rebooting);
    site.c.ok(host_down("host1"));
    site.rounds(70);
    site.missing_controllers = names(&["c2"]);
    site.c.ok(host_up("host1", &site.spec("host1").boot_id));
    assert_eq!(order(&site), None);
    site.mishaps.clear();
    assert_eq!((site.finish(), site.done.len()), (RunState::Paused, 1));
    site.missing_controllers.clear();
    site.c.ok(resume(&[]));
    assert_eq!(site.finish(), RunState::Done);
}

#[test]
fn run_waits_for_controllers_heartbeats_and_witnesses_and_then_pauses() {
    type Obstacle = fn(&mut Site) -> &mut Vec<String>;
    let cases: [(Obstacle, &str); 3] = [
        (
            |site| &mut site.missing_controllers,
            "not all controllers answer: host1",
        ),
        (|site| &mut site.silent_hosts, "no recent heartbeat of host1"),
        (|site| &mut site.vital_hosts, "a reboot of host1 would freeze"),
    ];
    for (obstacle, words) in cases {
        for (step, done) in [(Step::Downloading, 0), (Step::Draining, 0), (Step::Updating, 1)] {
            let mut site = site_with_run(None);
            site.add_vm("leased", "host2", |spec| {
                spec.set_restart(RestartPolicy::OnFailure)
            });
            site.until_step("host1", step);
            obstacle(&mut site).push("host1".into());
            site.rounds(5);
            assert!(
                site.run().hosts[0].summary().contains(words),
                "{:?}",
                site.run().hosts[0]
            );
            assert_eq!((site.finish(), site.done.len()), (RunState::Paused, done));
            assert!(site.reason().1.contains(words), "{:?}", site.reason());
            obstacle(&mut site).clear();
            site.c.ok(resume(&[]));
            assert_eq!(site.finish(), RunState::Done);
        }
    }
}

#[test]
fn controller_that_no_guest_needs_does_not_stop_the_run() {
    let mut site = Site::new(2, 0);
    site.add_vm("db", "host2", |spec| spec.set_restart(RestartPolicy::Never));
    site.vital_hosts = names(&["host1"]);
    site.start(options(|_| {}));
    assert_eq!(site.finish(), RunState::Done);
}

#[test]
fn host_is_not_done_while_a_vm_that_ran_on_it_stays_off() {
    let mut site = Site::new(3, 0);
    let licence = |value: &str| {
        Kind::SetHostLabels(SetHostLabelsRequest {
            name: "host1".into(),
            set: vec![format!("licence={value}")],
            ..SetHostLabelsRequest::default()
        })
    };
    site.c.ok(licence("yes"));
    site.add_vm("db", "host1", |spec| {
        spec.rules.push(PlacementRule {
            kind: PlacementRuleKind::HostLabel.into(),
            name: "licence=yes".into(),
            preferred: false,
        });
    });
    site.start(options(|options| options.set_on_stuck(OnStuck::Stop)));
    site.until_step("host1", Step::Updating);
    site.c.ok(licence("no"));
    assert_eq!(
        (site.finish(), site.step("host2")),
        (RunState::Paused, Step::Ready)
    );
    assert!(
        site.reason()
            .1
            .starts_with("host1: db ran before the maintenance"),
        "{:?}",
        site.reason()
    );
    site.c.ok(licence("yes"));
    site.c.ok(resume(&[]));
    assert_eq!(
        (site.finish(), site.c.vm("db").state()),
        (RunState::Done, VmState::Running)
    );
}

#[test]
fn failed_drain_pauses_the_run_before_the_update() {
    let mut site = site_with_run(None);
    site.busy.insert("vm1-1".into());
    assert_eq!((site.finish(), site.done.len()), (RunState::Paused, 0));
    assert!(
        site.reason().1.starts_with("host1: the drain has failed: vm1-1"),
        "{:?}",
        site.reason()
    );
    site.busy.clear();
    site.c.ok(resume(&[]));
    assert_eq!((site.finish(), site.host_of("vm1-2")), (RunState::Done, "host1"));
}

#[test]
fn order_to_reboot_is_withdrawn_by_an_abort_a_pause_and_a_new_drain() {
    for command in [abort_run(), pause(), drain("host1", OnStuck::Fail)] {
        let mut site = site_with_run(Some(Mishap::Hangs(UpdateAction::Reboot)));
        site.until_step("host1", Step::Rebooting);
        assert!(desired(&site.c.state, "host1").update_order.is_some());
        site.c.ok(command);
        assert_eq!(desired(&site.c.state, "host1").update_order, None);
    }
}

#[test]
fn result_of_another_order_or_boot_changes_nothing() {
    let mut site = site_with_run(Some(Mishap::Hangs(UpdateAction::Install)));
    site.until_step("host1", Step::Updating);
    let before = site.run().clone();
    let result = |order: &str| UpdateResult {
        order: order.into(),
        ..UpdateResult::default()
    };
    site.report_updates("host1", Some(result("1-1-1")));
    site.report_updates("host2", Some(result(&before.hosts[0].order.as_ref().unwrap().id)));
    site.c
        .ok(Kind::ReportUpdates(drover_proto::v1::ReportUpdatesRequest {
            host: "host1".into(),
            boot_id: "an earlier boot".into(),
            updates: Some(pending_updates()),
            result: Some(result(&before.hosts[0].order.as_ref().unwrap().id)),
        }));
    assert_eq!(*site.run(), before);
}

/// A former leader's command can reach the log at any later time.
#[test]
fn command_of_the_leader_is_refused_when_it_is_repeated() {
    let mut site = site_with_run(None);
    site.until(|site| site.step("host1") == Step::Done);
    assert_eq!(site.run().state(), RunState::Running);
    for command in site.advances.clone() {
        assert_eq!(site.c.refused(command), Code::Changed);
    }
    assert!(site.advances.len() > 5);
}

#[test]
fn apply_refuses_a_step_that_has_become_unsafe_since_it_was_planned() {
    let enter = |site: &Site, host: &str, step: Step| {
        Kind::AdvanceMaintenance(AdvanceMaintenance {
            run: 1,
            revision: site.run().revision,
            host: host.into(),
            enter: step.into(),
            ..AdvanceMaintenance::default()
        })
    };
    let mut site = site_with_run(None);
    site.until_step("host1", Step::Draining);
    assert_eq!(
        site.c.refused(enter(&site, "host2", Step::Draining)),
        Code::Changed,
        "a second host"
    );
    assert_eq!(
        site.c.refused(enter(&site, "host1", Step::Updating)),
        Code::Maintenance,
        "it has guests"
    );
    assert_eq!(site.c.refused(enter(&site, "host1", Step::Done)), Code::Changed);
    site.missing_controllers = names(&["c1"]);
    site.settle();
    site.c.ok(host_down("host3"));
    assert_eq!(
        site.c.refused(enter(&site, "host1", Step::Updating)),
        Code::HostDown
    );
}

#[test]
fn restore_of_the_cluster_aborts_the_run_of_its_backup() {
    let mut site = site_with_run(None);
    site.until_step("host1", Step::Updating);
    let data = site.c.state.encode();
    let mut new = Site::new(0, 0);
    new.c
        .ok(Kind::RestoreCluster(drover_proto::v1::RestoreClusterRequest {
            total: data.len() as u64,
            data,
            ..Default::default()
        }));
    assert_eq!(new.run().state(), RunState::Aborted);
    assert_eq!(desired(&new.c.state, "host1").update_order, None);
}
