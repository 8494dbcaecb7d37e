//! `ctl migrate` of a stopped VM, and `ctl vm attach-disk` of another host's volume.

use drover_proto::v1::OperationState::{Failed, Running, Succeeded};
use drover_proto::{ApiError, Code, v1};

use crate::fake::{Fake, vm};
use crate::operation::operation;

/// A cluster with vm1, in which a request starts an operation that goes through these states.
fn cluster(state: v1::VmState, states: Vec<v1::OperationRecord>) -> Fake {
    let fake = Fake::start();
    fake.state()
        .vms
        .insert("vm1".to_owned(), (vm("vm1", state), vec![]));
    fake.state().operation = states;
    fake
}

#[test]
fn a_stopped_vm_is_moved_by_an_operation_with_progress() {
    let fake = cluster(
        v1::VmState::Stopped,
        vec![operation(Running), operation(Succeeded)],
    );
    let ended = fake.run("migrate vm1 host2 --pool fast");
    assert!(
        ended.code == Some(0) && ended.stderr.contains("1.0 MiB of 4.0 MiB"),
        "{ended:?}"
    );
    let asked = fake.state().vm_moves.remove(0);
    assert_eq!([asked.vm, asked.to, asked.pool], ["vm1", "host2", "fast"]);
}

#[test]
fn a_move_that_copies_nothing_says_so() {
    let mut copied = operation(Succeeded);
    copied.subjects.push("volume/data".to_owned());
    for (record, is_empty) in [(operation(Succeeded), true), (copied, false)] {
        let fake = cluster(v1::VmState::Stopped, vec![record]);
        for line in ["migrate vm1 host2", "migrate vm1 host2 --detach"] {
            let ended = fake.run(line);
            assert_eq!(ended.code, Some(0), "{ended:?}");
            assert_eq!(ended.stdout.contains("no data was moved"), is_empty, "{ended:?}");
        }
    }
}

#[test]
fn a_move_names_the_options_that_only_a_live_migration_has() {
    let mut copied = operation(Succeeded);
    copied.subjects.push("volume/data".to_owned());
    let fake = cluster(v1::VmState::Stopped, vec![copied]);
    let ended = fake.run("migrate vm1 host2 --bandwidth 8 --compression off");
    assert!(
        ended.stderr.contains("without --bandwidth or --compression"),
        "{ended:?}"
    );
    let ended = fake.run("migrate vm1 host2");
    assert!(!ended.stderr.contains("without"), "{ended:?}");
}

#[test]
fn a_detached_move_names_its_operation() {
    let fake = cluster(v1::VmState::Stopped, vec![operation(Running)]);
    let ended = fake.run("migrate vm1 --detach");
    assert!(ended.stdout.contains("ctl operation wait o7"), "{ended:?}");
    assert_eq!(fake.calls("watch_operation"), 0);
}

#[test]
fn an_older_cluster_still_refuses_a_stopped_vm() {
    let ended = cluster(v1::VmState::Stopped, vec![]).run("migrate vm1 host2");
    assert!(
        ended.code == Some(4) && ended.stderr.contains("[vm_state]"),
        "{ended:?}"
    );
}

#[test]
fn an_attachment_fails_with_the_move_of_its_volume() {
    let failed = v1::OperationRecord {
        reason: Some(ApiError::new(Code::DiskUnusable, "no room").into()),
        ..operation(Failed)
    };
    let ended =
        cluster(v1::VmState::Running, vec![operation(Running), failed]).run("vm attach-disk vm1 data");
    assert!(
        ended.code == Some(1) && ended.stderr.contains("no room"),
        "{ended:?}"
    );
}
