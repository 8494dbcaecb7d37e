//! `ctl operation`, and the commands that wait for an operation. Their other tests run without one.

use std::process::Stdio;

use drover_proto::v1::OperationState::{Cancelled, Failed, Running, Succeeded, Undoing};
use drover_proto::{ApiError, Code, v1};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::json;

use crate::fake::{Ended, Fake, vm};
use crate::snapshot::in_progress;

/// An operation of a kind that `ctl` does not know. While it runs, its only step copies data.
pub fn operation(state: v1::OperationState) -> v1::OperationRecord {
    let step = v1::OperationStep {
        title: "copy the disks".to_owned(),
        state: v1::StepState::Running.into(),
        host: "host1".to_owned(),
        progress: Some(v1::SnapshotProgress {
            bytes_done: 1 << 20,
            bytes_total: 4 << 20,
        }),
        ..Default::default()
    };
    v1::OperationRecord {
        id: "o7".to_owned(),
        kind: "backup".to_owned(),
        title: "back up vm1".to_owned(),
        subjects: vec!["vm/vm1".to_owned()],
        state: state.into(),
        steps: Vec::from_iter((state == Running).then_some(step)),
        ..Default::default()
    }
}

fn because(state: v1::OperationState, code: Code) -> v1::OperationRecord {
    v1::OperationRecord {
        reason: Some(ApiError::new(code, "no room").into()),
        ..operation(state)
    }
}

/// A cluster with vm1, vm2 and a snapshot, in which each request starts an operation that goes through these states.
pub fn cluster(states: Vec<v1::OperationRecord>) -> Fake {
    let fake = Fake::start();
    {
        let mut state = fake.state();
        for name in ["vm1", "vm2"] {
            let running = vm(name, v1::VmState::Running);
            state.vms.insert(name.to_owned(), (running, vec![]));
        }
        state.snapshots = vec![(in_progress(0), vec![])];
        state.operation = states;
    }
    fake
}

#[test]
fn operations_are_listed_filtered_and_shown() {
    let fake = cluster(vec![operation(Running)]);
    let listed = fake.run("operation list");
    let row: Vec<_> = listed.stdout.lines().nth(1).unwrap().split_whitespace().collect();
    assert_eq!(row[..4], ["o7", "backup", "running", "25%"]);
    assert_eq!(fake.run("operation list -q --vm vm1 --active").stdout, "o7\n");
    assert_eq!(fake.run("operation list -q --vm vm2").stdout, "");
    let shown = fake.run("operation show o7");
    let step = "running  copy the disks on host1 (1.0 MiB of 4.0 MiB)";
    assert!(shown.stdout.contains(step), "{shown:?}");
    let json = fake.run("operation show o7 -o json").json();
    assert_eq!(json["steps"][0]["progress"]["bytes_done"], json!(1 << 20));
    assert_eq!(fake.run("operation show o8").code, Some(3));

    fake.state().operation = vec![operation(Succeeded)];
    assert_eq!(fake.run("operation list -q --active").stdout, "");
}

#[test]
fn a_wait_exits_with_the_result_of_the_operation() {
    let undoing = because(Undoing, Code::ImageUnusable);
    let failed = because(Failed, Code::ImageUnusable);
    for (states, options, exit, words) in [
        (vec![operation(Succeeded)], "", 0, ""),
        (
            vec![undoing.clone(), failed],
            "",
            1,
            "failed: no room [image_unusable]",
        ),
        (vec![because(Failed, Code::NoHostFits)], "", 4, "[no_host_fits]"),
        (vec![because(Cancelled, Code::Cancelled)], "", 4, "was cancelled"),
        (
            vec![operation(Running)],
            "--timeout 1ms",
            7,
            "the operation continues",
        ),
        (
            vec![undoing],
            "--timeout 1ms",
            1,
            "no room; the cleanup continues",
        ),
    ] {
        let fake = cluster(states);
        let ended = fake.run(&format!("operation wait o7 {options}"));
        assert!(
            ended.code == Some(exit) && ended.stderr.contains(words),
            "{ended:?}"
        );
        assert_eq!(fake.state().operation.len(), 1, "it saw the last state");
        assert_eq!(fake.calls("cancel_operation"), 0);
    }
}

#[test]
fn cancelling_waits_for_the_undoing_and_is_refused_after_the_end() {
    let fake = cluster(vec![operation(Running)]);
    let cancelled = fake.run("operation cancel o7");
    assert_eq!(
        (cancelled.code, cancelled.stdout.as_str()),
        (Some(0), "operation o7 (back up vm1) was cancelled\n")
    );
    assert_eq!(fake.run("operation cancel o7").code, Some(4));
}

#[test]
fn commands_show_their_operations_progress_and_print_their_object() {
    for (line, name) in [
        ("vm snapshot create vm1", "s7"),
        ("vm snapshot delete vm1 s7", "s7"),
        ("vm snapshot restore vm1 s7", "vm1"),
        ("vm clone vm1 vm2", "vm2"),
        ("volume create root --image debian", "root"),
    ] {
        let states = || vec![operation(Running), operation(Succeeded)];
        let ended = cluster(states()).run(line);
        assert!(
            ended.code == Some(0) && ended.stderr.contains("1.0 MiB of 4.0 MiB"),
            "{line}: {ended:?}"
        );
        let json = cluster(states()).run(&format!("{line} -o json")).json();
        assert_eq!(json["name"], name, "{line}");
    }
}

#[test]
fn commands_that_do_not_wait_name_their_operation_if_there_is_one() {
    for line in [
        "vm snapshot create vm1 --no-wait",
        "vm snapshot delete vm1 s7 --no-wait",
        "vm snapshot restore vm1 s7 --no-wait",
        "volume create root --image debian --no-wait",
    ] {
        let ended = cluster(vec![operation(Running)]).run(line);
        assert!(
            ended.stdout.ends_with("; see `ctl operation wait o7`\n"),
            "{line}: {ended:?}"
        );
        let json = cluster(vec![operation(Running)])
            .run(&format!("{line} -o json"))
            .json();
        assert_eq!(json["operation"], "o7", "{line}");
        let ended = cluster(vec![]).run(line);
        assert!(
            ended.code == Some(0) && !ended.stdout.contains("operation"),
            "{line}: {ended:?}"
        );
    }
}

#[test]
fn commands_keep_their_own_codes_if_their_operation_does_not_succeed() {
    let cancelled = || because(Cancelled, Code::Cancelled);
    for (line, state, exit, code) in [
        ("vm snapshot create vm1", cancelled(), 4, "[snapshot_not_ready]"),
        ("vm snapshot restore vm1 s7", cancelled(), 4, "[vm_stopped]"),
        (
            "volume create root --image debian",
            cancelled(),
            4,
            "[volume_not_found]",
        ),
        (
            "vm snapshot delete vm1 s7",
            because(Failed, Code::HostDown),
            1,
            "[host_down]",
        ),
    ] {
        let ended = cluster(vec![state]).run(line);
        assert!(
            ended.code == Some(exit) && ended.stderr.contains(code),
            "{line}: {ended:?}"
        );
    }
}

#[test]
fn an_incomplete_cleanup_is_reported() {
    let mut state = operation(Succeeded);
    state.steps.push(v1::OperationStep {
        title: "delete the temporary snapshot".to_owned(),
        state: v1::StepState::Failed.into(),
        waits_for: Some(ApiError::new(Code::SnapshotInUse, "a restore needs it").into()),
        ..Default::default()
    });
    for (line, exit) in [("vm clone vm1 vm2", 4), ("operation wait o7", 0)] {
        let ended = cluster(vec![state.clone()]).run(line);
        assert!(
            ended.code == Some(exit) && ended.stderr.contains("is incomplete: a restore needs it"),
            "{line}: {ended:?}"
        );
    }
}

#[test]
fn ctrl_c_cancels_only_snapshots_volumes_and_clones_in_their_first_step() {
    let mut later = operation(Running);
    later.steps[0].set_state(v1::StepState::Done);
    for (line, state, cancels, words) in [
        (
            "vm snapshot create vm1",
            operation(Running),
            1,
            "was cancelled and removed",
        ),
        (
            "volume create root --image debian",
            operation(Running),
            1,
            "root deleted",
        ),
        ("vm clone vm1 vm3", operation(Running), 1, "vm3 was not created"),
        ("vm clone vm1 vm3", later, 0, "the operation continues"),
        (
            "vm snapshot restore vm1 s7",
            operation(Running),
            0,
            "the operation continues",
        ),
        (
            "operation wait o7",
            operation(Running),
            0,
            "the operation continues",
        ),
    ] {
        let fake = cluster(vec![state]);
        let mut command = fake.ctl(line);
        let child = command
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        fake.wait_until("it is watched", |state| {
            state.calls.iter().any(|(call, _)| *call == "watch_operation")
        });
        kill(Pid::from_raw(i32::try_from(child.id()).unwrap()), Signal::SIGINT).unwrap();
        let ended = Ended::new(child.wait_with_output().unwrap());
        assert!(
            ended.code == Some(130) && ended.stderr.contains(words),
            "{line}: {ended:?}"
        );
        assert_eq!(fake.calls("cancel_operation"), cancels, "{line}");
    }
}

#[test]
fn a_clone_waits_for_a_host_only_with_a_timeout() {
    let fake = cluster(vec![operation(Running)]);
    assert_eq!(fake.run("vm clone vm1 vm3 --no-wait -o json").json()["id"], "o7");
    assert_eq!(fake.calls("watch_operation"), 0);
    let ended = fake.run("vm clone vm1 vm3 --timeout 1ms");
    assert!(
        ended.code == Some(7) && ended.stderr.contains("vm3 was not created"),
        "{ended:?}"
    );
    let waits: Vec<bool> = fake
        .state()
        .clones
        .iter()
        .map(|asked| asked.waits_for_host)
        .collect();
    assert_eq!((waits, fake.calls("create_snapshot")), (vec![false, true], 0));
}
