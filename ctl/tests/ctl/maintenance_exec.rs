//! `ctl maintenance run --exec`: the commands, their reports, and the client's place in the run.

use std::collections::BTreeSet;
use std::process::Command;

use drover_proto::maintenance::CLIENT_INTERVAL;
use drover_proto::v1::MaintenanceStep::{self, *};
use drover_proto::v1::{self, MaintenanceState};
use drover_proto::{ApiError, Code};
use nix::sys::signal::Signal;
use serde_json::json;

use crate::cluster::host;
use crate::fake::{Ended, Fake, Maintenance};
use crate::maintenance::{done, failed, in_state, reason, running, script, spawn};

/// Ends when the test calls [`open_gate`], or `ctl` is gone.
const GATE: &str = "echo at the gate >&2; until [ -e gate ]; do kill -0 $PPID || exit 1; sleep 0.02; done";

/// A run of the client under test. Each host that is being updated has an order.
fn served(steps: &[MaintenanceStep]) -> v1::MaintenanceRun {
    let mut run = running(steps);
    (run.exec, run.client) = (true, Maintenance::CLIENT.into());
    for (entry, number) in run.hosts.iter_mut().zip(1..) {
        entry.order = (entry.step() == Updating).then(|| v1::UpdateOrder {
            id: format!("7-{number}"),
            ..Default::default()
        });
    }
    run
}

/// Two hosts, a run, and the revisions that follow the client's reports.
fn cluster<const N: usize>(first: v1::MaintenanceRun, coming: [v1::MaintenanceRun; N]) -> Fake {
    let fake = Fake::start();
    fake.state().hosts = vec![host("host1"), host("host2")];
    script(&fake, [first]);
    fake.state().maintenance.coming = coming.into();
    fake
}

fn exec(fake: &Fake, options: &str, command: &str) -> Command {
    let mut ctl = fake.ctl(&format!("maintenance run {options} --exec"));
    ctl.arg(command).current_dir(fake.dir.path());
    ctl
}

fn run(fake: &Fake, options: &str, command: &str) -> Ended {
    spawn(exec(fake, options, command)).end()
}

fn open_gate(fake: &Fake) {
    std::fs::write(fake.dir.path().join("gate"), "").unwrap();
}

/// The order of each report, and whether it has failed.
fn reports(fake: &Fake) -> Vec<(String, bool)> {
    let reports = fake.state().maintenance.reports.clone();
    let results = reports.into_iter().filter_map(|report| report.result);
    results.map(|result| (result.order, result.failed)).collect()
}

#[test]
fn the_command_runs_once_for_each_order_and_stays_with_the_client() {
    let fake = cluster(
        served(&[Updating, Ready]),
        [served(&[Updating, Updating]), done(2)],
    );
    fake.state().hosts[0].spec.as_mut().unwrap().agent_addr = "[fd00::1]:7100".into();
    let ended = run(&fake, "--settle 3s", "echo $DROVER_HOST at $DROVER_ADDRESS.");
    let start = "host1 at fd00::1.\nhost2 at .\nhost1 is done: not rebooted\n";
    assert!(
        ended.code == Some(0) && ended.stdout.starts_with(start),
        "{ended:?}"
    );
    assert_eq!(reports(&fake), [("7-1".into(), false), ("7-2".into(), false)]);
    let start = fake.state().maintenance.starts[0].clone();
    assert!(!format!("{start:?}").contains("echo"), "{start:?}");
    assert_eq!(start.options.unwrap().settle_ms, Some(3_000));
    assert_eq!(fake.calls("pause_maintenance"), 0);
}

#[test]
fn the_digest_depends_on_the_command_and_the_id_on_the_process() {
    let fake = cluster(done(2), []);
    for command in ["true", "true", "false"] {
        assert_eq!(run(&fake, "-o json", command).json(), json!(["host1", "host2"]));
    }
    let starts = fake.state().maintenance.starts.clone();
    let clients: Vec<_> = starts.into_iter().filter_map(|start| start.client).collect();
    assert_eq!(clients[0].command_digest, clients[1].command_digest);
    assert_ne!(clients[0].command_digest, clients[2].command_digest);
    assert_ne!(clients[0].id, clients[1].id);
}

#[test]
fn a_failed_command_is_reported_with_its_output_and_the_client_leaves() {
    let fake = cluster(served(&[Updating]), [failed(served(&[Updating]), Code::Exec)]);
    let ended = run(&fake, "--anew", "seq 5000 >&2; exit 3");
    assert_eq!((ended.code, ended.stdout.as_str()), (Some(1), ""), "{ended:?}");
    for part in [
        "\n1\n2\n",
        "the same `ctl maintenance run --exec` command",
        "leave out --anew",
        "[exec]",
    ] {
        assert!(ended.stderr.contains(part), "{part}: {ended:?}");
    }
    let report = fake.state().maintenance.reports[0].clone();
    let result = report.result.unwrap();
    assert!(result.failed && result.output.ends_with("4999\n5000") && result.output.len() <= 4_096);
    assert_eq!(report.failure, "exit status: 3");
    let id = fake.state().maintenance.starts[0].client.clone().unwrap().id;
    assert_eq!(fake.state().maintenance.pauses[0].client, id);
}

#[test]
fn a_command_that_times_out_is_killed_with_its_descendants() {
    let fake = cluster(served(&[Updating]), [failed(served(&[Updating]), Code::Exec)]);
    // The output is read to its end, which comes only when `sleep` has ended too.
    let ended = run(&fake, "--timeout 1s", "(sleep 600; echo survived); true");
    assert_eq!((ended.code, ended.stdout.as_str()), (Some(7), ""), "{ended:?}");
    assert_eq!(
        fake.state().maintenance.reports[0].failure,
        "it exceeded --timeout, and was killed"
    );
}

#[test]
fn a_background_process_of_the_command_does_not_hold_the_run_up() {
    let fake = cluster(served(&[Updating]), [done(1)]);
    assert_eq!(run(&fake, "", &format!("({GATE}) >/dev/null &")).code, Some(0));
}

#[test]
fn the_client_keeps_polling_while_its_command_runs() {
    let fake = cluster(served(&[Updating]), [done(1)]);
    let mut ctl = spawn(exec(&fake, "", GATE));
    ctl.await_note("at the gate");
    let id = fake.state().maintenance.starts[0].client.clone().unwrap().id;
    fake.state().maintenance.watches.clear();
    fake.wait_until("it polls twice", |state| {
        let polls = state.maintenance.watches.iter();
        polls
            .filter(|poll| poll.client == id && u128::from(poll.wait_ms) <= CLIENT_INTERVAL.as_millis())
            .count()
            >= 2
    });
    open_gate(&fake);
    assert_eq!(ctl.end().code, Some(0));
}

#[test]
fn after_a_failure_the_other_hosts_command_finishes() {
    let both = served(&[Updating, Updating]);
    let fake = cluster(both.clone(), [failed(both, Code::Exec)]);
    let command = format!("[ $DROVER_HOST = host2 ] || exit 1; {GATE}");
    let mut ctl = spawn(exec(&fake, "--parallel 2", &command));
    ctl.await_note("waiting for the running commands to end");
    assert_eq!(fake.calls("pause_maintenance"), 0);
    open_gate(&fake);
    assert_eq!(ctl.end().code, Some(1));
    assert_eq!(reports(&fake), [("7-1".into(), true), ("7-2".into(), false)]);
}

#[test]
fn no_command_starts_after_a_takeover_or_an_abort() {
    let both = served(&[Updating, Updating]);
    let taken = v1::MaintenanceRun {
        client: "other".into(),
        ..both.clone()
    };
    for (next, exit) in [(taken, 4), (in_state(both, MaintenanceState::Aborted, None), 6)] {
        let fake = cluster(served(&[Updating, Ready]), []);
        let mut ctl = spawn(exec(&fake, "", &format!("{GATE}; echo $DROVER_HOST")));
        ctl.await_note("at the gate");
        script(&fake, [next]);
        ctl.await_note("waiting for the running commands to end");
        open_gate(&fake);
        let ended = ctl.end();
        assert_eq!(
            (ended.code, ended.stdout.as_str()),
            (Some(exit), "host1\n"),
            "{ended:?}"
        );
        assert_eq!(fake.calls("pause_maintenance"), 0);
    }
}

#[test]
fn a_new_order_waits_for_the_hosts_running_command() {
    let mut again = served(&[Updating, Updating]);
    again.hosts[0].order.as_mut().unwrap().id = "7-3".into();
    let fake = cluster(
        served(&[Updating, Ready]),
        [again.clone(), again.clone(), done(2)],
    );
    let command = format!("[ $DROVER_HOST = host1 ] || exit 0; mkdir lock || exit 1; {GATE}; rmdir lock");
    let mut ctl = spawn(exec(&fake, "--parallel 2", &command));
    ctl.await_note("at the gate");
    script(&fake, [again]);
    fake.wait_until("host2 is reported", |state| !state.maintenance.reports.is_empty());
    open_gate(&fake);
    assert_eq!(ctl.end().code, Some(0));
    assert_eq!(
        reports(&fake),
        ["7-2", "7-1", "7-3"].map(|order| (order.to_owned(), false))
    );
}

#[test]
fn a_client_that_the_cluster_has_lost_resumes_its_run() {
    let fake = cluster(served(&[Ready]), [served(&[Updating]), done(1)]);
    script(
        &fake,
        [in_state(
            served(&[Ready]),
            MaintenanceState::Paused,
            reason(Code::ClientLost, "gone"),
        )],
    );
    assert_eq!(run(&fake, "--anew", "true").code, Some(0));
    let starts = fake.state().maintenance.starts.clone();
    assert_eq!((starts[0].anew, starts[1].anew), (true, false));
    assert!(starts[0].client == starts[1].client && starts[0].request_id != starts[1].request_id);
}

#[test]
fn a_start_is_repeated_for_a_while_if_the_run_has_another_client() {
    for (refusals, exit) in [(2, 0), (1_000, 4)] {
        let fake = cluster(done(1), []);
        fake.state().maintenance.refusals = vec![ApiError::new(Code::ClientActive, "in use"); refusals];
        let ended = run(&fake, "", "true");
        assert_eq!(
            (ended.code, ended.stderr.matches("another client").count()),
            (Some(exit), 1),
            "{ended:?}"
        );
        let mut calls = fake.state().calls.clone();
        calls.retain(|(call, _)| *call == "start_maintenance");
        assert!(
            calls.len() >= 3 && BTreeSet::from_iter(&calls).len() == calls.len(),
            "{calls:?}"
        );
        assert_eq!(fake.calls("pause_maintenance"), 0);
    }
}

#[test]
fn a_terminated_client_ends_the_descendants_of_its_command() {
    let fake = cluster(served(&[Updating]), []);
    // The output is read to its end, which comes only when `sleep` has ended too.
    let mut ctl = spawn(exec(&fake, "", "(echo begun >&2; sleep 20; echo survived); true"));
    ctl.await_note("begun");
    ctl.signal(Signal::SIGTERM);
    let ended = ctl.end();
    assert_eq!((ended.code, ended.stdout.as_str()), (Some(130), ""), "{ended:?}");
}

#[test]
fn ctrl_c_ends_the_command_and_leaves_the_run() {
    let fake = cluster(served(&[Updating]), []);
    let mut ctl = spawn(exec(&fake, "", GATE));
    ctl.await_note("at the gate");
    ctl.signal(Signal::SIGINT);
    let ended = ctl.end();
    let remedy = "continue with the same `ctl maintenance run --exec` command";
    assert!(
        ended.code == Some(130) && ended.stderr.contains(remedy),
        "{ended:?}"
    );
    assert_eq!((fake.calls("pause_maintenance"), reports(&fake).len()), (1, 0));
}
