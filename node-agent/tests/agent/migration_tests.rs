//! Tests of both sides of a migration.

use drover_proto::Code;
use drover_proto::v1::*;

use crate::fake_fleet::{Call, MAX_DOWNTIME_MS};
use crate::world::{World, incoming, kill_9, migration, run, until_ended};

const TARGET: &str = "e2-m1";

fn prepare(script: &mut crate::fake_fleet::Script) {
    script.desired = incoming(2, migration("m1", "host2", "host1", 2, MigrationPhase::Preparing));
    // Grant the new epoch before the commit, unlike real controllers. The fake VMM exits if the agent forwards that grant.
    script.grants = vec![("vm1".into(), 2)];
}

fn leaving(phase: MigrationPhase) -> HostDesired {
    run(1, Some(migration("m1", "host1", "host2", 2, phase)))
}

async fn paused_source(world: &World) -> VmmInfo {
    world.fleet.say(|script| {
        script.desired = leaving(MigrationPhase::PreCopy);
        script.grants = vec![("vm1".into(), 1)];
    });
    let connects = |info: &VmmInfo| {
        info.migration
            .as_ref()
            .is_some_and(|migration| migration.id == "m1")
    };
    world.until_vmm("e1-start", "connecting", connects).await;
    world.happen("e1-start", "hand-over").await;
    world.until_state("e1-start", VmmState::HandedOver).await
}

pub async fn target_prepares_commits_and_runs_with_the_lease_from_the_commit() {
    let world = World::new().await;
    let _agent = world.agent().await;
    world.fleet.say(prepare);
    let addr = world
        .fleet
        .until("the target's address", |call| match call {
            Call::Migration(report) if report.migration == "m1" && !report.target_addr.is_empty() => {
                Some(report.target_addr.clone())
            }
            _ => None,
        })
        .await;
    assert_eq!(addr, "127.0.0.1:4711");
    let waiting = world.until_state(TARGET, VmmState::Incoming).await;
    // Heartbeats grant nothing from now on, so the VM runs with the lease from the commit.
    world
        .fleet
        .say(|script| (script.commit, script.grants) = (Some(true), vec![]));
    world.fleet.until_heartbeats(2).await;
    world.happen(TARGET, "progress ready").await;
    let runs = world.until_state(TARGET, VmmState::Running).await;
    assert_eq!(runs.pid, waiting.pid);
    let commit = world.fleet.until("commit", |call| match call {
        Call::Commit(commit) => Some(commit.clone()),
        _ => None,
    });
    let commit = commit.await;
    let expected = CommitHandoverRequest {
        stored_disks: 0,
        host: "host1".into(),
        migration: "m1".into(),
        vm: "vm1".into(),
        epoch: 2,
        post_copy: false,
        vmm: Some(crate::fake_vmm::build()),
    };
    assert_eq!(commit, expected);
    world.happen(TARGET, "receipt").await;
    let receipt = |call: &Call| match call {
        Call::Migration(report) => report.receipt.clone(),
        _ => None,
    };
    let receipt = world.fleet.until("the receipt", receipt).await;
    assert_eq!(receipt.rounds, 7);
    let parts = receipt.blackout_us.unwrap().commit_parts.unwrap();
    assert_eq!(
        (parts.queue, parts.log, parts.leader_sync, parts.delivery),
        (100, 3_000, 1_000, 900)
    );
    world.fleet.until_vm(VmState::Running, 2).await;
    let progress = |call: &Call| match call {
        Call::Migration(report) => report.progress.clone().filter(|progress| progress.round > 0),
        _ => None,
    };
    world.fleet.until("progress", progress).await;
}

pub async fn commit_is_retried_until_answered_even_after_an_agent_restart() {
    let world = World::new().await;
    let agent = world.agent().await;
    world.fleet.say(prepare);
    world.until_state(TARGET, VmmState::Incoming).await;
    world.happen(TARGET, "ready").await;
    let commits = |count| {
        move |calls: &[Call]| {
            calls
                .iter()
                .filter(|call| matches!(call, Call::Commit(_)))
                .count()
                >= count
        }
    };
    world.fleet.until_calls("three commits", commits(3)).await;
    drop(agent);
    world.fleet.forget_calls();
    let _agent = world.agent().await;
    world
        .fleet
        .until_calls("a commit by the second agent", commits(1))
        .await;
    world.until_state(TARGET, VmmState::Ready).await;
    world.fleet.say(|script| script.commit = Some(true));
    world.until_state(TARGET, VmmState::Running).await;
}

pub async fn a_target_whose_commit_is_refused_ends_without_a_report() {
    let world = World::new().await;
    let _agent = world.agent().await;
    world.fleet.say(prepare);
    let info = world.until_state(TARGET, VmmState::Incoming).await;
    world.fleet.say(|script| script.commit = Some(false));
    world.happen(TARGET, "ready").await;
    world
        .fleet
        .until_calls("commit", |calls| {
            calls.iter().any(|call| matches!(call, Call::Commit(_)))
        })
        .await;
    world.fleet.say(|script| script.desired = HostDesired::default());
    world.until_file(TARGET, "over").await;
    until_ended(&info).await;
    assert!(
        !world.fleet.calls().iter().any(|call| matches!(call, Call::Vm(_))),
        "{:?}",
        world.fleet.calls()
    );
}

fn aborted(call: &Call) -> Option<AbortMigrationRequest> {
    match call {
        Call::Abort(abort) => Some(abort.clone()),
        _ => None,
    }
}

pub async fn a_target_that_dies_aborts_its_migration() {
    let world = World::new().await;
    let agent = world.agent().await;
    world.fleet.say(prepare);
    kill_9(&world.until_state(TARGET, VmmState::Incoming).await);
    let abort = world.fleet.until("abort", aborted).await;
    assert_eq!(
        (abort.migration.as_str(), abort.reason.unwrap().code.as_str()),
        ("m1", Code::VmmDied.as_str())
    );
    // The target VMM is not started again while it is still desired, not even by the next agent.
    drop(agent);
    world.fleet.forget_calls();
    let _agent = world.agent().await;
    world.fleet.until("abort by the second agent", aborted).await;
    // The next migration of the same epoch gets a new VMM.
    world.fleet.say(|script| {
        script.desired = incoming(2, migration("m2", "host2", "host1", 2, MigrationPhase::Preparing));
    });
    world.until_state("e2-m2", VmmState::Incoming).await;
}

pub async fn paused_source_resumes_once_the_abort_is_committed() {
    let world = World::new().await;
    let agent = world.agent().await;
    let paused = paused_source(&world).await;
    assert_eq!(
        world.requests("e1-start").await,
        format!("outgoing m1 host2 {MAX_DOWNTIME_MS}")
    );
    // A restart of the agent does not change anything.
    drop(agent);
    let _agent = world.agent().await;
    world.fleet.until_heartbeats(5).await;
    assert_eq!(
        world.until_vmm("e1-start", "there", |_| true).await.state(),
        VmmState::HandedOver
    );
    world
        .fleet
        .say(|script| script.desired = leaving(MigrationPhase::Aborted));
    let runs = world.until_state("e1-start", VmmState::Running).await;
    assert_eq!(runs.pid, paused.pid);
    assert!(world.requests("e1-start").await.ends_with("outcome m1 false"));
}

pub async fn a_source_ends_when_the_hand_over_is_committed() {
    let world = World::new().await;
    let _agent = world.agent().await;
    let paused = paused_source(&world).await;
    world
        .fleet
        .say(|script| (script.desired, script.grants) = (HostDesired::default(), vec![]));
    world.until_file("e1-start", "over").await;
    until_ended(&paused).await;
    let failed = |call: &Call| matches!(call, Call::Vm(report) if report.state() == VmState::Failed);
    assert!(!world.fleet.calls().iter().any(failed));
}

pub async fn a_source_that_ignores_the_commit_is_killed() {
    let world = World::new().await;
    let agent = world.agent().await;
    let mut deaf = leaving(MigrationPhase::PreCopy);
    deaf.vms[0].spec.as_mut().unwrap().cmdline = "deaf".into();
    world
        .fleet
        .say(|script| (script.desired, script.grants) = (deaf, vec![("vm1".into(), 1)]));
    world.until_state("e1-start", VmmState::Running).await;
    let paused = paused_source(&world).await;
    drop(agent);
    let _agent = world.agent().await;
    world
        .fleet
        .say(|script| (script.desired, script.grants) = (HostDesired::default(), vec![]));
    world.until_file("e1-start", "over").await;
    until_ended(&paused).await;
}

pub async fn migrated_vm_is_not_booted_after_vmm_and_agent_crash() {
    let world = World::new().await;
    let agent = world.agent().await;
    world.fleet.say(prepare);
    world.until_state(TARGET, VmmState::Incoming).await;
    world.fleet.say(|script| script.commit = Some(true));
    world.happen(TARGET, "ready").await;
    let arrived = world.until_state(TARGET, VmmState::Running).await;
    // A later migration away from here is aborted, so m2 remains the VM's newest migration.
    let later = |phase| {
        let mut desired = run(2, Some(migration("m2", "host1", "host3", 3, phase)));
        desired.vms[0].started_by_migration = "m1".into();
        desired
    };
    world
        .fleet
        .say(|script| script.desired = later(MigrationPhase::Preparing));
    world.fleet.until_vm(VmState::Running, 2).await;
    drop(agent);
    kill_9(&arrived);
    world
        .fleet
        .say(|script| script.desired = later(MigrationPhase::Aborted));
    world.fleet.forget_calls();
    let agent = world.agent().await;
    world.fleet.until_vm(VmState::Failed, 2).await;
    // The host refuses to boot the VM even if a controller asks for it.
    drop(agent);
    world.fleet.forget_calls();
    world.fleet.say(|script| script.desired = run(2, None));
    let _agent = world.agent().await;
    let reason = world.fleet.until_vm(VmState::Failed, 2).await.reason.unwrap();
    assert!(
        reason.message.contains("vm1/e2-m1 may have run"),
        "{}",
        reason.message
    );
    assert!(!world.folder("e2-start").exists());
}

pub async fn source_or_target_failure_requests_a_migration_abort() {
    let world = World::new().await;
    let _agent = world.agent().await;
    world.fleet.say(|script| {
        script.desired = leaving(MigrationPhase::PreCopy);
        script.grants = vec![("vm1".into(), 1)];
    });
    world
        .until_vmm("e1-start", "connecting", |info| info.migration.is_some())
        .await;
    world.happen("e1-start", "progress break").await;
    let abort = world.fleet.until("abort by the source", aborted).await;
    assert_eq!(abort.reason.as_ref().unwrap().code, Code::LinkLost.as_str());
    assert_eq!(
        (abort.phase(), abort.host.as_str()),
        (MigrationPhase::PreCopy, "host1")
    );
    assert_eq!(
        world.until_vmm("e1-start", "there", |_| true).await.state(),
        VmmState::Running
    );
}

pub async fn a_committed_target_runs_although_its_folder_cannot_be_written() {
    let world = World::new().await;
    let _agent = world.agent().await;
    world.fleet.say(prepare);
    world.until_state(TARGET, VmmState::Incoming).await;
    let granted = world.folder(TARGET).join("granted");
    std::os::unix::fs::symlink("missing/granted", &granted).unwrap();
    world.fleet.say(|script| script.commit = Some(true));
    world.happen(TARGET, "progress ready").await;
    world.until_state(TARGET, VmmState::Running).await;
    assert!(!granted.exists());
}

pub async fn source_applies_its_bandwidth_limit_even_after_an_agent_restart() {
    let world = World::new().await;
    for limits in [[100, 50], [25, 0]] {
        let _agent = world.agent().await;
        for bandwidth_mib_s in limits {
            let mut limited = migration("m1", "host1", "host2", 2, MigrationPhase::PreCopy);
            limited.options = Some(MigrationOptions {
                bandwidth_mib_s,
                ..MigrationOptions::default()
            });
            world.fleet.say(|script| {
                script.desired = run(1, Some(limited));
                script.grants = vec![("vm1".into(), 1)];
            });
            let has_limit = |info: &VmmInfo| {
                let migration = info.migration.as_ref();
                migration.is_some_and(|migration| migration.bandwidth_mib_s == Some(bandwidth_mib_s))
            };
            world.until_vmm("e1-start", "the limit", has_limit).await;
        }
    }
}

pub async fn hung_marker_write_does_not_block_the_migration_targets_lease() {
    let world = World::new().await;
    let _agent = world.agent().await;
    world.fleet.say(prepare);
    world.until_state(TARGET, VmmState::Incoming).await;
    // Make `granted` a FIFO, so that the agent's write blocks until the test reads the file.
    let granted = world.folder(TARGET).join("granted");
    nix::unistd::mkfifo(granted.as_path(), nix::sys::stat::Mode::S_IRWXU).unwrap();
    world.fleet.say(|script| script.commit = Some(true));
    world.happen(TARGET, "progress ready").await;
    let first = world.until_state(TARGET, VmmState::Running).await;
    let is_renewed = |now: &VmmInfo| now.deadline_boottime_ns > first.deadline_boottime_ns;
    world.until_vmm(TARGET, "granted again", is_renewed).await;
    // This read returns only if the agent is still blocked writing to the FIFO.
    std::fs::read(&granted).unwrap();
}
