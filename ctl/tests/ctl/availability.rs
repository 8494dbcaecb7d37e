//! Autostart, the cluster's settings and shutdown, and problems of hosts and VMs.

use std::fs::File;
use std::io::Write;
use std::process::Stdio;
use std::time::Duration;

use drover_proto::v1::ShutdownPhase::{self, Stopped, Stopping};
use drover_proto::v1::{self, VmState};
use drover_proto::{ApiError, Code, feature_hold};
use nix::pty::openpty;

use crate::cluster::host;
use crate::fake::{Fake, vm};
use crate::vm::with_vm1;

fn shutdown(phase: ShutdownPhase, vms_running: u32, vms_unreachable: u32) -> Option<v1::ClusterShutdown> {
    Some(v1::ClusterShutdown {
        phase: phase.into(),
        vms_running,
        vms_unreachable,
        ..Default::default()
    })
}

#[track_caller]
pub fn assert_says(fake: &Fake, line: &str, code: i32, words: &str) {
    let ended = fake.run(line);
    assert_eq!(ended.code, Some(code), "{line}: {ended:?}");
    assert!(
        ended.stdout.contains(words) || ended.stderr.contains(words),
        "{line}: {ended:?}"
    );
}

#[test]
fn autostart_is_set_kept_and_cleared() {
    let fake = Fake::start();
    fake.state().feature_level = 3;
    for (line, autostart) in [
        ("vm create vm1 --image probe --autostart", true),
        ("vm set vm1 --priority high", true),
        ("vm set vm1 --no-autostart", false),
        ("vm set vm1 --autostart", true),
    ] {
        let vm = fake.run(&format!("{line} -o json")).json();
        assert_eq!(vm["spec"]["autostart"], autostart, "{line}");
    }
}

#[test]
fn a_note_is_set_shown_as_text_and_removed() {
    let fake = Fake::start();
    fake.state().feature_level = 4;
    let created = fake.run("vm create vm1 --image probe --note first -o json");
    assert_eq!(created.json()["spec"]["note"], "first");
    // The fake stores control characters, which a real controller refuses.
    let note = "- owner: ada\n- \u{1b}[2Jask first";
    let set = fake.ctl("vm set vm1 --note").arg(note).output().unwrap();
    assert!(set.status.success(), "{set:?}");
    let answer = String::from_utf8(set.stdout).unwrap();
    assert!(answer.contains("note: - owner: ada\\n- "), "{answer}");
    assert_says(&fake, "vm show vm1", 0, "- owner: ada");
    assert_says(&fake, "vm show vm1", 0, "- \u{fffd}[2Jask first");
    assert!(fake.run("vm set vm1 --note= -o json").json()["spec"]["note"].is_null());
}

#[test]
fn team_images_are_switched_on() {
    let fake = Fake::start();
    assert_says(&fake, "cluster set --team-images on", 0, "team images: on");
}

#[test]
fn autostart_is_not_sent_to_a_controller_that_would_drop_it() {
    let fake = with_vm1(vm("vm1", VmState::Running));
    fake.state().feature_level = 2;
    for line in [
        "vm create vm2 --image probe --autostart",
        "vm set vm1 --priority high --autostart",
    ] {
        assert_says(&fake, line, 1, "upgrade all controllers");
    }
    assert_eq!(fake.calls("create_vm") + fake.calls("update_vm"), 0);
}

#[test]
fn settings_without_an_option_stay_unchanged() {
    let fake = Fake::start();
    assert_says(
        &fake,
        "cluster set --lease 8s --start-delay 1m",
        0,
        "lease: 8000 ms; start delay: 60000 ms",
    );
    assert_says(
        &fake,
        "cluster set --start-delay 0",
        0,
        "lease: 8000 ms; start delay: 0 ms",
    );
}

#[test]
fn set_makes_exactly_one_kind_of_change() {
    let fake = Fake::start();
    for options in [
        "",
        "-o json",
        "--lease 8s balance on",
        "--lease 8s --feature-level hold",
    ] {
        assert_says(&fake, &format!("cluster set {options}"), 2, "--lease");
    }
    assert_eq!(fake.state().calls, []);
    assert_says(&fake, "cluster set -o json balance on", 0, "\"balance\": true");
}

#[test]
fn the_feature_level_is_held_with_calls_of_older_controllers() {
    let fake = Fake::start();
    fake.state().unknown_calls = vec!["update_settings"];
    assert_says(&fake, "cluster set --feature-level hold", 0, "is held");
    assert_eq!(fake.state().users[0].0.name, feature_hold::USER);
    assert_says(&fake, "cluster set --feature-level auto", 0, "rises");
    assert_eq!(fake.calls("delete_user"), 1);
}

#[test]
fn a_shutdown_needs_confirmation() {
    let fake = Fake::start();
    assert_says(&fake, "cluster shutdown", 2, "--yes");
    for (typed, code, calls) in [("yes", 2, 0), ("test", 0, 1)] {
        let terminal = openpty(None, None).unwrap();
        let mut keyboard = File::from(terminal.master);
        writeln!(keyboard, "{typed}").unwrap();
        let ended = fake
            .ctl("cluster shutdown --no-wait")
            .stdin(terminal.slave)
            .output();
        assert_eq!(ended.unwrap().status.code(), Some(code));
        assert_eq!(fake.calls("shutdown_cluster"), calls);
    }
}

#[test]
fn a_shutdown_shows_its_progress_until_the_guests_have_stopped() {
    let fake = Fake::start();
    fake.state().shutdown = vec![shutdown(Stopping, 2, 0), shutdown(Stopped, 0, 0)];
    assert_says(
        &fake,
        "cluster shutdown --yes --force-after 45s",
        0,
        "VMs still running: 2",
    );
    assert_eq!(fake.state().shutdowns, [45_000]);
    assert_says(&fake, "cluster status", 0, "the machines can be powered off");
    assert_says(&fake, "cluster start", 0, "the shutdown has ended");
    assert_says(&fake, "cluster start", 0, "is not shut down");
}

#[test]
fn a_shutdown_without_running_guests_says_that_it_waits_for_ceph() {
    let fake = Fake::start();
    fake.state().shutdown = vec![shutdown(Stopping, 0, 0), shutdown(Stopped, 0, 0)];
    let words = "waiting for the cluster to shut down: setting the flag noout";
    assert_says(&fake, "cluster shutdown --yes", 0, words);
}

#[test]
fn a_shutdown_names_the_operations_that_still_copy_data() {
    let fake = Fake::start();
    let copying = |phase| {
        shutdown(phase, 0, 0).map(|shutdown| v1::ClusterShutdown {
            operations: vec!["o7".to_owned()],
            ..shutdown
        })
    };
    fake.state().shutdown = vec![copying(Stopping), copying(Stopped)];
    let ended = fake.run("cluster shutdown --yes");
    assert!(ended.stderr.contains("still copying data: o7"), "{ended:?}");
    assert!(
        ended
            .stdout
            .contains("but powering off interrupts these operations: o7"),
        "{ended:?}"
    );
}

#[test]
fn a_shutdown_that_leaves_guests_running_fails() {
    let fake = Fake::start();
    for (state, code, words) in [
        (shutdown(Stopping, 1, 0), 7, "the shutdown continues"),
        (shutdown(Stopped, 0, 2), 4, "[host_down]"),
        (None, 1, "do not power the machines off"),
    ] {
        fake.state().shutdown = vec![state];
        assert_says(&fake, "cluster shutdown --yes --timeout 1ms", code, words);
    }
}

#[test]
fn problems_of_a_host_that_is_up_are_shown() {
    let fake = Fake::start();
    fake.state().hosts = vec![v1::Host {
        problem: Some(ApiError::new(Code::DataFolderUnusable, "no space left").into()),
        outage: Some(ApiError::new(Code::PoolLost, "pool fast is lost").into()),
        ..host("host1")
    }];
    assert_says(&fake, "host show host1", 0, "no space left");
    assert_says(&fake, "host show host1", 0, "pool fast is lost");
}

#[test]
fn a_busy_controller_is_heard_late_and_asked_only_once() {
    let fake = with_vm1(vm("vm1", VmState::Running));
    // The controller answers nothing while its state is locked.
    let state = fake.state();
    let mut ctl = fake.ctl("vm list").stdout(Stdio::null()).spawn().unwrap();
    std::thread::sleep(Duration::from_secs(6));
    drop(state);
    assert!(ctl.wait().unwrap().success());
    assert_eq!(fake.calls("list_vms"), 1);
}

#[test]
fn the_result_says_why_a_vm_restarts_only_on_its_own_host() {
    let fake = with_vm1(v1::Vm {
        no_failover: Some(ApiError::new(Code::NoHostFits, "only one host has volume root").into()),
        own_host_only: v1::FailoverObstacle::LocalVolume.into(),
        ..vm("vm1", VmState::Running)
    });
    fake.state().feature_level = 5;
    let words = "vm1 restarts only on its own host: only one host has volume root";
    assert_says(&fake, "vm set vm1 --restart auto", 0, words);
}
