//! An operation needs neither its client nor its first leader, and a cancel undoes it without harm to a guest.

use std::process::{Child, Stdio};

use drover_chaos_cluster::await_some;
use drover_chaos_cluster::points::{AFTER_RESTORE_COPY, BEFORE_NAMING, BEFORE_SNAPSHOT};
use drover_proto::Code;
use drover_proto::v1::{ListOperationsRequest, ListSnapshotsRequest, OperationRecord, OperationState};
use serde_json::Value;

use super::scratch::ctl;
use super::snapshots::{SNAPSHOTS, await_folders, boot_with_journal, restored_console};
use super::volumes::acknowledged;
use super::*;

const CLONE: &str = "vm2";
const CLONE_VOLUME: &str = "vm2-data";

/// The newest clone operation.
fn clone_operation(cluster: &Cluster) -> OperationRecord {
    let request = ListOperationsRequest {
        subject: format!("vm/{VM}"),
        ..ListOperationsRequest::default()
    };
    let listed = cluster.client.call(&request, |mut client, request| async move {
        client.list_operations(request).await
    });
    let mut operations = listed.expect("operations are listed").operations.into_iter();
    operations
        .find(|one| one.kind == "clone")
        .expect("a clone is listed")
}

/// Starts `ctl vm clone`, and returns it and the operation's ID once the clone is held at `point`.
fn clone_until(cluster: &Cluster, point: &str) -> (Child, String) {
    cluster.hold(point);
    let mut command = cluster.ctl();
    command.args(["vm", "clone", VM, CLONE]);
    let client = command.stdout(Stdio::null()).spawn().expect("ctl is built");
    cluster.await_reached(point);
    let operation = clone_operation(cluster);
    assert_eq!(
        operation.state(),
        OperationState::Running,
        "{point}: {operation:?}"
    );
    (client, operation.id)
}

/// An operation ends only after its clean-up, so the record must be gone already.
fn assert_no_snapshot(cluster: &Cluster) {
    let request = ListSnapshotsRequest::default();
    let listed = cluster.client.call(&request, |mut client, request| async move {
        client.list_snapshots(request).await
    });
    assert_eq!(listed.expect("snapshots are listed").snapshots, []);
    await_folders(cluster, 0);
}

#[test]
fn a_clone_completes_although_its_client_and_the_leader_are_killed() {
    let Some(mut cluster) = cluster_with(&SNAPSHOTS) else {
        return;
    };
    let mut console = boot_with_journal(&cluster);
    let (before, run) = (console.acknowledged(), cluster.await_runs_exactly_once(VM));

    let (mut client, id) = clone_until(&cluster, BEFORE_SNAPSHOT);
    client.kill().expect("ctl is waiting");
    client.wait().expect("ctl is a child");
    let leader = cluster.leader();
    cluster.kill_controller(leader);
    cluster.release(BEFORE_SNAPSHOT);

    let waited = ctl(&cluster, &format!("operation wait {id} -o json"));
    let waited: Value = serde_json::from_str(&waited).expect("ctl prints JSON");
    assert_eq!(
        [&waited["id"], &waited["kind"], &waited["state"]].map(Value::as_str),
        [Some(id.as_str()), Some("clone"), Some("succeeded")],
        "{waited}"
    );
    assert_no_snapshot(&cluster);
    cluster.await_runs_exactly_once(CLONE);
    restored_console(&cluster, CLONE, before);
    assert_eq!(cluster.await_runs_exactly_once(VM), run);
    assert_sound_at_the_end(&cluster, &mut console);
}

#[test]
fn a_cancelled_clone_leaves_nothing_and_its_source_runs_on() {
    let Some(cluster) = cluster_with(&SNAPSHOTS) else {
        return;
    };
    let mut console = boot_with_journal(&cluster);
    let (before, run) = (console.acknowledged(), cluster.await_runs_exactly_once(VM));

    // The snapshot is written but not complete; then the clone exists, with a copy of the disk.
    for point in [BEFORE_NAMING, AFTER_RESTORE_COPY] {
        let (mut client, id) = clone_until(&cluster, point);
        // The undo may need the agent that is held, so the command may end only after the release.
        let mut command = cluster.ctl();
        command.args(["operation", "cancel", id.as_str()]);
        let mut cancel = command.stdout(Stdio::null()).spawn().expect("ctl is built");
        await_some("the cancel to be accepted", || match clone_operation(&cluster) {
            running if running.state() == OperationState::Running => Err(format!("{running:?}")),
            _ => Ok(()),
        });
        cluster.release(point);
        let ended = await_some("the undo to end", || match clone_operation(&cluster) {
            undoing if undoing.state() == OperationState::Undoing => Err(format!("{undoing:?}")),
            ended => Ok(ended),
        });
        assert_eq!(
            (&ended.id, ended.state()),
            (&id, OperationState::Cancelled),
            "{ended:?}"
        );
        assert_eq!(ended.reason.unwrap_or_default().code, Code::Cancelled.as_str());
        assert!(cancel.wait().expect("ctl is a child").success(), "{point}");
        assert!(!client.wait().expect("ctl is a child").success(), "{point}");

        assert_no_snapshot(&cluster);
        let missing = cluster.client.vm(CLONE).expect_err("the clone is gone");
        assert_eq!(missing.code, Code::VmNotFound, "{point}: {missing}");
        let volumes = cluster.client.volumes().expect("volumes are listed");
        let names: Vec<&str> = volumes.iter().map(|volume| volume.name.as_str()).collect();
        assert_eq!(names, ["data"], "{point}");
        cluster.await_no_vmm(CLONE);
        await_some("the copy of the disk to be removed", || {
            let copy = cluster.volume_file(CLONE_VOLUME);
            match copy.exists() {
                false => Ok(()),
                true => Err(format!("{} is there", copy.display())),
            }
        });
        assert_eq!(cluster.await_runs_exactly_once(VM), run, "{point}");
    }
    assert!(acknowledged(&cluster, &mut console, 2) > before);
    assert_sound_at_the_end(&cluster, &mut console);
}
