//! Runs whose client runs a command for each host.

use drover_proto::Code;
use drover_proto::v1::command::Kind;
use drover_proto::v1::{
    MaintenanceClient, MaintenanceState as RunState, MaintenanceStep as Step, PauseMaintenanceRequest,
    ReportMaintenanceCommandRequest, UpdateResult,
};
use drover_state::desired;

use super::site::*;

/// The start by the client `id` with `command`. The leader no longer hears the client `gone`.
fn start_by(site: &Site, (id, command): (&str, &str), gone: &str, anew: bool) -> Kind {
    let mut start = site.start_command(options(|options| options.settle_ms = Some(5_000)));
    let asked = start.asked.as_mut().unwrap();
    asked.client = Some(MaintenanceClient {
        id: id.into(),
        command_digest: command.into(),
    });
    (asked.anew, start.gone_client) = (anew, gone.into());
    Kind::StartMaintenance(start)
}

/// A run of the client "first", whose command for host1 is due.
fn site_at_command() -> Site {
    let mut site = Site::new(3, 1);
    site.c.ok(start_by(&site, ("first", "patch"), "", false));
    site.until_step("host1", Step::Updating);
    site
}

fn result_for(site: &Site, host: &str, failed: bool) -> Kind {
    Kind::ReportMaintenanceCommand(ReportMaintenanceCommandRequest {
        host: host.into(),
        result: Some(UpdateResult {
            order: site.run().host(host).unwrap().order.clone().unwrap().id,
            failed,
            output: "ssh: no route".into(),
        }),
        failure: "exit status: 255".into(),
        ..ReportMaintenanceCommandRequest::default()
    })
}

fn leave(client: &str) -> Kind {
    Kind::PauseMaintenance(PauseMaintenanceRequest {
        client: client.into(),
        ..PauseMaintenanceRequest::default()
    })
}

#[test]
fn result_says_whether_the_command_has_rebooted_the_host() {
    let mut site = site_at_command();
    assert_eq!(
        desired(&site.c.state, "host1").update_order,
        None,
        "the agent gets no order"
    );
    site.c.ok(result_for(&site, "host1", false));
    site.rounds(4);
    assert_eq!(
        site.step("host1"),
        Step::Rebooting,
        "it may still begin to reboot"
    );
    site.begin_reboot("host1");
    site.until_step("host2", Step::Updating);
    site.c.ok(result_for(&site, "host2", false));
    site.until_step("host2", Step::Done);
    let results: Vec<String> = site.run().hosts[..2]
        .iter()
        .map(|entry| entry.summary())
        .collect();
    assert_eq!(
        results,
        [
            "host1 is done: rebooted into kernel 6.1.0-2",
            "host2 is done: not rebooted"
        ]
    );
}

#[test]
fn paused_run_keeps_vms_off_a_host_while_its_command_may_reboot_it() {
    let mut site = site_at_command();
    site.c.ok(pause());
    assert_eq!(site.c.refused(restore_host("host1")), Code::Maintenance);
    let answer = site.c.ok(result_for(&site, "host1", false));
    assert_eq!(answer.maintenance_run.unwrap().hosts, []);
    assert_eq!(site.c.refused(restore_host("host1")), Code::Maintenance);

    let mut site = site_at_command();
    site.c.ok(leave("first"));
    site.c.ok(restore_host("host1"));
}

#[test]
fn host_that_has_fallen_silent_has_not_settled() {
    let mut site = site_at_command();
    site.c.ok(result_for(&site, "host1", false));
    site.silent_hosts = names(&["host1"]);
    site.rounds(10);
    assert_eq!(site.step("host1"), Step::Rebooting);
}

#[test]
fn same_command_continues_after_a_failure_and_repeats_no_finished_host() {
    let mut site = site_at_command();
    site.c.ok(result_for(&site, "host1", false));
    site.until_step("host2", Step::Updating);
    let late = result_for(&site, "host2", false);
    site.c.ok(result_for(&site, "host2", true));
    assert_eq!(
        site.reason(),
        (Code::Exec, "host2: the command failed (exit status: 255)")
    );
    site.c.ok(leave("first"));
    assert_eq!(
        (site.reason().0, site.run().hosts[1].output.as_str()),
        (Code::Exec, "ssh: no route")
    );
    assert_eq!(
        site.c.refused(start_by(&site, ("second", "other"), "", false)),
        Code::Maintenance
    );
    site.c.ok(start_by(&site, ("second", "patch"), "", false));
    site.until_step("host2", Step::Updating);
    site.c.ok(late);
    assert_eq!(
        [site.step("host1"), site.step("host2")],
        [Step::Done, Step::Updating]
    );
    assert_eq!((site.run().number, site.most_out), (1, 1));
}

#[test]
fn second_client_gets_the_run_only_when_the_first_is_gone() {
    for anew in [false, true] {
        let mut site = site_at_command();
        assert_eq!(
            site.c.refused(start_by(&site, ("second", "patch"), "", anew)),
            Code::ClientActive
        );
        site.c.ok(leave("second"));
        assert_eq!(site.run().state(), RunState::Running);
        let of_first = result_for(&site, "host1", false);
        site.c.ok(start_by(&site, ("second", "patch"), "first", anew));
        site.until_step("host1", Step::Updating);
        assert_ne!(
            result_for(&site, "host1", false),
            of_first,
            "the command is due again"
        );
        assert_eq!((site.run().number, site.most_out), (1 + u64::from(anew), 1));
    }
}

#[test]
fn run_drains_no_host_without_its_client() {
    let mut site = site_at_command();
    site.c.ok(result_for(&site, "host1", false));
    site.client_silence_ms = 10_000;
    assert_eq!(
        (site.finish(), site.reason().0),
        (RunState::Paused, Code::ClientLost)
    );
    assert_eq!(
        [site.step("host1"), site.step("host2")],
        [Step::Done, Step::Ready]
    );
    assert!(site.run().remedy().unwrap().contains("--exec"));
}

#[test]
fn client_that_was_cut_off_resumes_without_repeating_its_command() {
    let mut site = site_at_command();
    let result = result_for(&site, "host1", false);
    site.client_silence_ms = 10_000;
    assert_eq!(site.finish(), RunState::Paused);
    site.client_silence_ms = 0;
    site.c.ok(start_by(&site, ("first", "patch"), "", false));
    site.round();
    assert_eq!(result_for(&site, "host1", false), result);
}

#[test]
fn host_that_was_restored_after_its_client_left_is_drained_before_its_command() {
    let mut site = site_at_command();
    site.c.ok(leave("first"));
    site.c.ok(restore_host("host1"));
    site.c.ok(start_by(&site, ("first", "patch"), "", false));
    let entry = site.run().host("host1").unwrap();
    assert_eq!((entry.step(), &entry.order), (Step::Ready, &None));
}

/// Checks that host1 gets no VMs and no new run until `seconds` have passed, and lets them pass.
fn assert_held_for(site: &mut Site, seconds: u64) {
    let until_ms = site.c.now_ms + seconds * 1_000;
    let fault = site.c.fault(restore_host("host1"));
    assert!(fault.message.ends_with(&format!("or in {seconds} s")), "{fault}");
    site.c.now_ms = until_ms - 1_000;
    assert!(site.c.state.awaits_maintenance_reboot(site.c.now_ms));
    for command in [
        restore_host("host1"),
        start_by(site, ("second", "patch"), "", false),
    ] {
        assert_eq!(site.c.refused(command), Code::Maintenance);
    }
    site.c.now_ms = until_ms;
}

#[test]
fn abort_after_a_command_holds_its_host_for_a_minute_or_a_longer_time_to_settle() {
    for (settle_ms, held_s) in [(0, 60), (20_000, 60), (300_000, 300)] {
        let mut site = Site::new(3, 1);
        let Kind::StartMaintenance(mut start) = start_by(&site, ("first", "patch"), "", false) else {
            unreachable!()
        };
        start.asked.as_mut().unwrap().options = Some(options(|options| options.settle_ms = Some(settle_ms)));
        site.c.ok(Kind::StartMaintenance(start));
        site.until_step("host1", Step::Updating);
        site.c.ok(result_for(&site, "host1", false));
        site.c.now_ms += 15_000;
        site.c.ok(abort_run());
        assert_held_for(&mut site, held_s);
        site.c.ok(restore_host("host1"));
    }
}

#[test]
fn host_is_skipped_only_after_its_command_and_then_gets_no_vms_for_a_minute() {
    let mut site = site_at_command();
    assert_eq!(site.c.refused(resume(&["host1"])), Code::Maintenance);
    site.c.ok(result_for(&site, "host1", false));
    site.c.ok(resume(&["host1"]));
    site.c.now_ms += 58_000;
    assert_eq!(site.c.refused(restore_host("host1")), Code::Maintenance);
    site.c.now_ms += 2_000;
    site.c.ok(restore_host("host1"));
}

#[test]
fn run_that_replaces_another_refills_a_host_only_after_the_reboot_of_that_one_is_overdue() {
    let mut site = site_at_command();
    site.c.ok(result_for(&site, "host1", false));
    site.c.ok(abort_run());
    let aborted_ms = site.c.now_ms;
    site.c.ok(start_by(&site, ("second", "other"), "", true));
    site.until_step("host1", Step::Updating);
    site.c.ok(result_for(&site, "host1", false));
    site.until(|site| site.step("host1") >= Step::Refilling);
    assert!(site.c.now_ms - aborted_ms >= 60_000);
    site.until_step("host1", Step::Done);
}

#[test]
fn aborted_run_keeps_vms_off_a_host_until_its_command_has_ended_and_settled() {
    for failed in [false, true] {
        let mut site = site_at_command();
        let result = result_for(&site, "host1", failed);
        site.c.ok(abort_run());
        site.c.now_ms += 600_000;
        assert_eq!(site.c.refused(restore_host("host1")), Code::Maintenance);
        let next = start_by(&site, ("second", "patch"), "", false);
        assert_eq!(site.c.refused(next), Code::Maintenance);
        assert!(site.c.state.awaits_maintenance_reboot(site.c.now_ms));
        site.c.ok(result);
        if !failed {
            assert_held_for(&mut site, 60);
        }
        assert!(!site.c.state.awaits_maintenance_reboot(site.c.now_ms));
        site.c.ok(restore_host("host1"));
        assert_eq!(site.run().state(), RunState::Aborted);
    }
}

#[test]
fn command_of_a_killed_client_holds_its_host_until_a_second_abort_or_its_time_limit() {
    for aborts_again in [false, true] {
        let mut site = site_at_command();
        site.client_silence_ms = 10_000;
        assert_eq!(site.finish(), RunState::Paused);
        assert_eq!(site.c.refused(restore_host("host1")), Code::Maintenance);
        site.c.ok(abort_run());
        let fault = site.c.fault(restore_host("host1"));
        assert!(fault.message.contains("`ctl maintenance abort` again"), "{fault}");
        if aborts_again {
            site.c.ok(abort_run());
            assert_eq!(site.c.refused(abort_run()), Code::MaintenanceNotFound);
        } else {
            site.c.now_ms += 3_600_000;
        }
        site.c.ok(restore_host("host1"));
    }
}

#[test]
fn new_run_replaces_a_running_command_only_on_request_and_if_it_has_its_host() {
    let mut site = site_at_command();
    let Kind::StartMaintenance(mut other) = start_by(&site, ("second", "patch"), "first", true) else {
        unreachable!()
    };
    other.asked.as_mut().unwrap().options = Some(options(|options| options.skip = names(&["host1"])));
    let fault = site.c.fault(Kind::StartMaintenance(other));
    assert!(fault.message.contains("has not reported its end"), "{fault}");
    site.c.ok(start_by(&site, ("second", "patch"), "first", true));
    site.until_step("host1", Step::Updating);
    site.c.ok(result_for(&site, "host1", false));
    site.until_step("host1", Step::Done);
}

#[test]
fn run_that_was_idle_for_a_day_is_continued_only_on_request() {
    let mut site = site_at_command();
    site.c.ok(result_for(&site, "host1", false));
    site.c.ok(leave("first"));
    site.until_step("host1", Step::Done);
    site.c.now_ms += 25 * 3_600_000;
    let fault = site.c.fault(start_by(&site, ("second", "patch"), "", false));
    assert!(
        fault.code == Code::Maintenance && fault.message.contains("--anew"),
        "{fault}"
    );
    site.c.ok(resume(&[]));
    site.c.ok(start_by(&site, ("second", "patch"), "", false));
    site.until_step("host2", Step::Updating);
}
