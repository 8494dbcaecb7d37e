//! `ctl maintenance` without `--exec`: its requests, its notes, its results and its exit codes.

use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

use drover_proto::v1::MaintenanceStep::{self, *};
use drover_proto::v1::{self, DrainPhase, MaintenanceState};
use drover_proto::{ApiError, Code};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::json;

use crate::fake::{Ended, Fake};
use crate::host::drained;

const UPDATE: &str = "maintenance run --update";

/// A `ctl` that runs beside the test.
pub struct Spawned {
    child: Child,
    lines: Receiver<String>,
    stderr: String,
}

pub fn spawn(mut ctl: Command) -> Spawned {
    let mut child = ctl.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let (sender, lines) = channel();
    let said = BufReader::new(child.stderr.take().unwrap());
    std::thread::spawn(move || {
        said.lines()
            .try_for_each(|line| sender.send(line.unwrap() + "\n"))
    });
    let stderr = String::new();
    Spawned { child, lines, stderr }
}

impl Spawned {
    /// Waits until the standard error contains `text`.
    pub fn await_note(&mut self, text: &str) {
        while !self.stderr.contains(text) {
            match self.lines.recv_timeout(Duration::from_secs(20)) {
                Ok(line) => self.stderr += &line,
                Err(error) => {
                    self.signal(Signal::SIGKILL);
                    panic!("{text:?} is missing ({error}): {}", self.stderr);
                }
            }
        }
    }

    pub fn signal(&self, signal: Signal) {
        kill(Pid::from_raw(i32::try_from(self.child.id()).unwrap()), signal).unwrap();
    }

    pub fn end(mut self) -> Ended {
        let ended = Ended::new(self.child.wait_with_output().unwrap());
        self.stderr.extend(self.lines);
        Ended {
            stderr: self.stderr,
            ..ended
        }
    }
}

pub fn reason(code: Code, message: &str) -> Option<v1::Reason> {
    Some(ApiError::new(code, message).into())
}

/// Run 7, with host1, host2 and so on in these steps.
pub fn running(steps: &[MaintenanceStep]) -> v1::MaintenanceRun {
    let entry = |(step, number): (&MaintenanceStep, u32)| v1::MaintenanceHost {
        host: format!("host{number}"),
        step: (*step).into(),
        began_ms: u64::from((Draining..=Done).contains(step)),
        ..Default::default()
    };
    v1::MaintenanceRun {
        number: 7,
        state: MaintenanceState::Running.into(),
        hosts: steps.iter().zip(1..).map(entry).collect(),
        ..Default::default()
    }
}

pub fn done(hosts: usize) -> v1::MaintenanceRun {
    in_state(running(&vec![Done; hosts]), MaintenanceState::Done, None)
}

pub fn in_state(
    run: v1::MaintenanceRun,
    state: MaintenanceState,
    reason: Option<v1::Reason>,
) -> v1::MaintenanceRun {
    v1::MaintenanceRun {
        state: state.into(),
        reason,
        ..run
    }
}

/// The run, paused because the step of host1 has failed.
pub fn failed(mut run: v1::MaintenanceRun, code: Code) -> v1::MaintenanceRun {
    run.hosts[0].failure = reason(code, "it broke");
    in_state(run, MaintenanceState::Paused, reason(code, "host1: it broke"))
}

/// Adds revisions of the run.
pub fn script(fake: &Fake, revisions: impl IntoIterator<Item = v1::MaintenanceRun>) {
    let mut state = fake.state();
    state.feature_level = 5;
    state.maintenance.revisions.extend(revisions);
}

fn cluster(revisions: impl IntoIterator<Item = v1::MaintenanceRun>) -> Fake {
    let fake = drained(DrainPhase::Empty, None);
    script(&fake, revisions);
    fake
}

#[test]
fn a_run_notes_each_step_once_and_says_which_hosts_have_rebooted() {
    let mut first = running(&[Ready, Ready]);
    first.unpatched_controllers = vec!["c3".into()];
    let mut waiting = running(&[Verifying, Ready]);
    waiting.hosts[0].waits_for = reason(Code::HostDegraded, "its pool is missing");
    let mut last = done(2);
    (last.hosts[0].packages, last.hosts[0].rebooted) = (3, true);
    let steps = [Draining, Draining, Updating].map(|step| running(&[step, Ready]));
    let rest = [waiting.clone(), waiting, running(&[Verifying, Ready]), last];
    let fake = cluster([first].into_iter().chain(steps).chain(rest));
    fake.state().hosts[0].drain.as_mut().unwrap().remaining_data = "2 volumes".into();
    let ended = fake.run(UPDATE);
    let notes = "\
following maintenance run 7; it continues if you stop this command
these controllers stay unpatched, because their machines have no agent: c3
host1 is being drained
db migrated to host2
warning: data stays on host1, and is unavailable while that host is off: 2 volumes
host1 is drained, and is being updated
host1 is being checked
host1: its pool is missing
";
    let result = "\
host1 is done: 3 packages updated, rebooted
host2 is done: not rebooted
maintenance run 7 is done: 2 of 2 hosts maintained, 1 rebooted
";
    assert_eq!(
        (ended.code, &*ended.stderr, &*ended.stdout),
        (Some(0), notes, result)
    );
}

#[test]
fn the_options_of_a_run_reach_the_cluster() {
    let fake = cluster([running(&[Queued])]);
    let options = "--hosts b,a --skip c --on-stuck stop --rotate --with-drover --timeout 5m --anew --no-wait";
    assert_eq!(
        fake.run(&format!("{UPDATE} {options} -o json")).json()["state"],
        "running"
    );
    let start = fake.state().maintenance.starts[0].clone();
    let options = v1::MaintenanceOptions {
        hosts: vec!["b".into(), "a".into()],
        skip: vec!["c".into()],
        parallel: 1,
        on_stuck: v1::OnStuck::Stop.into(),
        rotate: true,
        with_drover: true,
        timeout_ms: 300_000,
        ..Default::default()
    };
    assert_eq!(
        (start.options, start.client, start.anew),
        (Some(options), None, true)
    );
    assert_eq!(fake.calls("watch_maintenance"), 0);
}

#[test]
fn options_that_do_not_go_together_are_rejected() {
    let fake = cluster([done(1)]);
    for line in [
        "run",
        "run --update --exec true",
        "run --exec true --with-drover",
        "run --exec true --no-wait",
        "run --update --settle 1s",
        "run --update --rotate --parallel 2",
        "schedule --rotate",
        "schedule --days sun",
        "schedule --at 24:00",
        "schedule --off --at 03:00",
        "schedule --off --window 1h",
        "schedule --off --timeout 1h",
    ] {
        assert_eq!(fake.run(&format!("maintenance {line}")).code, Some(2), "{line}");
    }
}

#[test]
fn an_older_cluster_is_told_which_feature_level_runs_need() {
    let ended = Fake::start().run(UPDATE);
    assert!(
        ended.stderr.contains("maintenance needs feature level 5"),
        "{ended:?}"
    );
}

#[test]
fn the_exit_code_tells_why_a_run_was_refused_or_has_paused() {
    for (code, exit) in [
        (Code::Maintenance, 4),
        (Code::Cordoned, 4),
        (Code::HostNotFound, 3),
    ] {
        let fake = cluster([]);
        fake.state().maintenance.refusals = vec![ApiError::new(code, "no")];
        assert_eq!(fake.run(UPDATE).code, Some(exit), "{code:?}");
    }
    for (step, code, exit) in [
        (Ready, Code::Cordoned, 4),
        (Draining, Code::DeadlineExceeded, 4),
        (Draining, Code::VmmDied, 4),
        (Updating, Code::UpdateFailed, 1),
        (Rebooting, Code::DeadlineExceeded, 7),
        (Verifying, Code::HostDegraded, 1),
    ] {
        let ended = cluster([running(&[step]), failed(running(&[step]), code)]).run(UPDATE);
        assert_eq!((ended.code, ended.stdout.as_str()), (Some(exit), ""), "{ended:?}");
        assert!(
            ended.stderr.ends_with(&format!(
                "[{}]\n",
                if exit == 7 { "timeout" } else { code.as_str() }
            )),
            "{ended:?}"
        );
    }
}

#[test]
fn a_failure_is_shown_with_its_output_as_text_and_with_the_remedy() {
    let mut run = failed(running(&[Updating]), Code::UpdateFailed);
    run.hosts[0].output = "\u{1b}[2Jdpkg\r\nE: no space".into();
    let fake = cluster([run]);
    for line in [UPDATE, "maintenance status", "maintenance status 7"] {
        let ended = fake.run(line);
        // The further lines of an error are indented.
        let said = ended.stdout + &ended.stderr.replace("\n  ", "\n");
        let output = "output of host1:\n  \u{fffd}[2Jdpkg\n  E: no space\n";
        for part in ["it broke", output, "`ctl maintenance resume`", "--skip host1"] {
            assert!(said.contains(part), "{part}: {said}");
        }
    }
}

#[test]
fn a_run_that_ends_early_shows_its_reason_once() {
    for state in [MaintenanceState::Aborted, MaintenanceState::Expired] {
        let run = running(&[Done, Rebooting, Ready]);
        let fake = cluster([
            run.clone(),
            in_state(run, state, reason(Code::Cancelled, "by ada")),
        ]);
        for (line, exit) in [(UPDATE, 6), ("maintenance abort", 0)] {
            let ended = fake.run(line);
            assert_eq!(ended.code, Some(exit), "{ended:?}");
            let said = ended.stdout + &ended.stderr;
            assert_eq!(said.matches("reason: by ada").count(), 1, "{said}");
        }
    }
}

#[test]
fn following_outlasts_a_users_pause_and_an_outage() {
    let paused = in_state(
        running(&[Ready]),
        MaintenanceState::Paused,
        reason(Code::Cancelled, "by ada"),
    );
    let fake = cluster([running(&[Ready]), paused]);
    let mut ctl = spawn(fake.ctl(UPDATE));
    ctl.await_note("waiting while maintenance run 7 is paused: by ada");
    fake.state().refuse_all = Some(ApiError::new(Code::NoLeader, "no leader is known"));
    let polls = fake.calls("watch_maintenance");
    fake.wait_until("it asks again", |state| {
        state
            .calls
            .iter()
            .filter(|(call, _)| *call == "watch_maintenance")
            .count()
            > polls + 1
    });
    fake.state().refuse_all = None;
    script(&fake, [running(&[Ready]), done(1)]);
    let ended = ctl.end();
    assert!(
        ended.code == Some(0) && ended.stderr.contains("was resumed"),
        "{ended:?}"
    );
}

#[test]
fn a_signal_leaves_the_run_going() {
    for signal in [Signal::SIGINT, Signal::SIGTERM] {
        let fake = cluster([running(&[Ready])]);
        let mut ctl = spawn(fake.ctl(UPDATE));
        ctl.await_note("following maintenance run");
        ctl.signal(signal);
        let ended = ctl.end();
        assert!(
            ended.code == Some(130) && ended.stderr.contains("stopped waiting"),
            "{ended:?}"
        );
        assert_eq!(
            fake.calls("pause_maintenance") + fake.calls("abort_maintenance"),
            0
        );
    }
}

#[test]
fn a_dry_run_plans_the_drains_of_the_remaining_hosts() {
    let fake = cluster([running(&[Done, Ready, UpToDate, Queued])]);
    let ended = fake.run(&format!("{UPDATE} --dry-run"));
    let notes = "host2: 0 of 0 VMs can be migrated\nhost4: 0 of 0 VMs can be migrated\n";
    assert_eq!((&*ended.stderr, &*ended.stdout), (notes, "nothing was changed\n"));
    let plans = fake.run(&format!("{UPDATE} --dry-run -o json")).json();
    assert_eq!(plans[1]["moves"], json!([]));
    assert_eq!(fake.calls("start_maintenance"), 0);
}

#[test]
fn the_status_succeeds_without_a_run_unless_one_is_named() {
    let fake = cluster([]);
    let ended = fake.run("maintenance status");
    assert!(
        ended.code == Some(0) && ended.stdout.contains("no maintenance run"),
        "{ended:?}"
    );
    assert_eq!(fake.run("maintenance status -o json").json(), json!(null));
    for line in ["maintenance status 7", "maintenance pause"] {
        assert_eq!(fake.run(line).code, Some(3), "{line}");
    }
}

#[test]
fn each_command_prints_the_run_as_json() {
    let fake = cluster([running(&[Ready]), done(1)]);
    for line in ["run --update", "status", "pause", "resume", "abort"] {
        assert_eq!(
            fake.run(&format!("maintenance {line} -o json")).json()["number"],
            7,
            "{line}"
        );
    }
    assert_eq!(fake.run("maintenance list -o json").json()[0]["number"], 7);
    assert_eq!(fake.run("maintenance list -q").stdout, "7\n");
}

#[test]
fn resume_follows_the_run_unless_it_needs_a_client() {
    let fake = cluster([running(&[Skipped, Ready]), done(2)]);
    assert!(
        fake.run("maintenance resume --no-wait")
            .stdout
            .contains("is in progress")
    );
    assert!(
        fake.run("maintenance resume --skip host1")
            .stdout
            .contains("run 7 is done")
    );
    assert_eq!(fake.state().maintenance.resumptions[1].skip, ["host1"]);
    fake.state().maintenance.revisions[0].exec = true;
    let said = fake.run("maintenance resume").stdout;
    assert!(
        said.contains("the same `ctl maintenance run --exec` command"),
        "{said}"
    );
}

#[test]
fn the_schedule_is_set_shown_and_removed() {
    let fake = cluster([]);
    let options = "--at 3:00 --days sat..sun --time-zone Europe/Berlin --window 90m --label rack=a --rotate";
    let text = "schedule: sat,sun at 03:00 in time zone Europe/Berlin, with a window of 90m\n\
                options: --label rack=a --rotate --timeout 1h\n";
    assert_eq!(fake.run(&format!("maintenance schedule {options}")).stdout, text);
    assert_eq!(fake.run("maintenance schedule").stdout, text);
    assert!(fake.run("maintenance status").stdout.ends_with(text));
    let removed = fake.run("maintenance schedule --off -o json").json();
    assert_eq!(removed, json!({"schedule": null}));
    assert_eq!(fake.calls("set_maintenance_schedule"), 2);
}
