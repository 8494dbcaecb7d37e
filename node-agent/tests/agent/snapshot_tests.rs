//! Tests of snapshots and restores; a restored VM must wait for permission to run.

use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;

use drover_capabilities::{Capability, require};
use drover_proto::Code;
use drover_proto::v1::*;

use crate::fake_fleet::{Call, Script};
use crate::job_tests::result_of;
use crate::world::{World, kill_9, run};

const BYTES: u64 = 4 << 20;

fn folder(world: &World) -> PathBuf {
    world.config.pools["default"].join(".snapshots/test/s7")
}

fn snapshot() -> Snapshot {
    Snapshot {
        id: "s7".into(),
        vm: "vm1".into(),
        pool: "default".into(),
        host: "host1".into(),
        epoch: 1,
        ..Snapshot::default()
    }
}

/// A desired state in which vm1 has the writable volume `data` and the read-only volume `base`.
fn with_disks(content: u64) -> HostDesired {
    let disk = |volume: &str| VmDisk {
        volume: volume.into(),
        read_only: volume == "base",
        ..VmDisk::default()
    };
    let volume = |name: &str| Volume {
        name: name.into(),
        pool: "default".into(),
        size_bytes: BYTES,
        content_id: if name == "data" { content } else { 0 },
        ..Volume::default()
    };
    let mut desired = run(1, None);
    let vm = &mut desired.vms[0];
    vm.spec.as_mut().unwrap().disks = vec![disk("data"), disk("base")];
    vm.volumes = vec![volume("data"), volume("base")];
    desired
}

fn taken(script: &mut Script) {
    script.desired = with_disks(0);
    script.desired.vms[0].snapshot = Some(snapshot());
    script.grants = vec![("vm1".into(), 1)];
}

fn removal(script: &mut Script) {
    script.desired.vms[0].snapshot = None;
    script.desired.jobs = vec![Job::from(job::Work::Removal(Removal {
        pool: "default".into(),
        snapshot: "s7".into(),
        ..Removal::default()
    }))];
}

async fn until_news(world: &World, news: SnapshotUpdate) -> ReportSnapshotRequest {
    let is_it = |call: &Call| match call {
        Call::Snapshot(report) if report.news() == news => Some(report.clone()),
        _ => None,
    };
    world.fleet.until(&format!("{news:?}"), is_it).await
}

/// Waits until the only desired job is reported as done.
async fn until_removed(world: &World) {
    let id = world.fleet.script.borrow().desired.jobs[0].id.clone();
    let report = world.fleet.until(&id, |call| result_of(call, &id)).await;
    assert_eq!(report.update(), JobUpdate::Done);
}

fn is_taken(info: &VmmInfo) -> bool {
    info.snapshot.is_some()
}

async fn times_asked(world: &World) -> usize {
    let requests = world.requests("e1-start").await;
    requests
        .lines()
        .filter(|line| line.starts_with("snapshot"))
        .count()
}

pub async fn snapshot_is_taken_once_and_its_progress_and_result_are_reported() {
    let world = World::new().await;
    let _agent = world.agent().await;
    world.fleet.say(taken);
    world.until_vmm("e1-start", "taken", is_taken).await;
    let mode = folder(&world).metadata().unwrap().permissions().mode() & 0o777;
    assert_eq!(mode, 0o700);
    assert!(folder(&world).join("disk-1.raw").exists());
    assert!(!folder(&world).join("disk-2.raw").exists(), "it only reads that");
    world.happen("e1-start", "half-way").await;
    let half = |call: &Call| match call {
        Call::Snapshot(report) if report.progress.is_some_and(|progress| progress.bytes_done == 50) => {
            Some(())
        }
        _ => None,
    };
    world.fleet.until("how far it is", half).await;
    world.happen("e1-start", "snapshot-done").await;
    let done = until_news(&world, SnapshotUpdate::Done).await;
    assert_eq!(
        (
            done.snapshot.as_str(),
            done.epoch,
            done.bytes_stored,
            done.paused_us
        ),
        ("s7", 1, 60, 700)
    );
    assert_eq!(times_asked(&world).await, 1);
}

pub async fn snapshot_finished_during_agent_downtime_is_reported_after_restart() {
    let world = World::new().await;
    let agent = world.agent().await;
    world.fleet.say(taken);
    world.until_vmm("e1-start", "taken", is_taken).await;
    drop(agent);
    world.happen("e1-start", "snapshot-done").await;
    let _agent = world.agent().await;
    until_news(&world, SnapshotUpdate::Done).await;
    assert_eq!(times_asked(&world).await, 1);
    assert!(folder(&world).join("memory").exists());
}

pub async fn a_snapshot_that_fails_or_is_refused_is_reported_with_its_reason() {
    let world = World::new().await;
    let _agent = world.agent().await;
    world.fleet.say(taken);
    world.until_vmm("e1-start", "taken", is_taken).await;
    world.happen("e1-start", "snapshot-failed").await;
    let reason = until_news(&world, SnapshotUpdate::Failed).await.reason.unwrap();
    assert_eq!(reason.message, "no room");

    let world = World::new().await;
    std::fs::create_dir_all(folder(&world)).unwrap();
    std::fs::write(folder(&world).join("memory"), "of an agent that died").unwrap();
    let _agent = world.agent().await;
    world.fleet.say(taken);
    let reason = until_news(&world, SnapshotUpdate::Failed).await.reason.unwrap();
    assert_eq!(reason.code, Code::SnapshotFailed.as_str());
    assert!(
        folder(&world).join("memory").exists(),
        "it is not cleared unasked"
    );
}

pub async fn a_stalled_snapshot_is_taken_again_instead_of_failing() {
    let world = World::new().await;
    let _agent = world.agent().await;
    world.fleet.say(taken);
    world.until_vmm("e1-start", "taken", is_taken).await;
    world.happen("e1-start", "half-way").await;
    world.happen("e1-start", "snapshot-stalled").await;
    let is_retaken = |info: &VmmInfo| info.snapshot.as_ref().is_some_and(|known| known.bytes_done == 0);
    world.until_vmm("e1-start", "taken again", is_retaken).await;
    world.happen("e1-start", "snapshot-done").await;
    until_news(&world, SnapshotUpdate::Done).await;
    let is_failure =
        |call: &Call| matches!(call, Call::Snapshot(report) if report.news() == SnapshotUpdate::Failed);
    assert!(!world.fleet.calls().iter().any(is_failure));
    assert_eq!(times_asked(&world).await, 2);
}

pub async fn withdrawn_snapshot_is_cancelled_and_then_removed() {
    let world = World::new().await;
    let _agent = world.agent().await;
    world.fleet.say(taken);
    world.until_vmm("e1-start", "taken", is_taken).await;
    world.fleet.say(removal);
    until_removed(&world).await;
    assert!(!folder(&world).exists());
    assert!(world.requests("e1-start").await.contains("cancel s7"));
}

/// Creates a `World` with sandboxed VMMs. Returns `None`, to skip the test, if `/dev/userfaultfd` is unavailable.
async fn caged() -> Option<World> {
    if !require(&[Capability::UserfaultfdDevice]) {
        return None;
    }
    Some(World::caged().await)
}

fn is_named(world: &World) -> bool {
    folder(world).join("manifest").exists()
}

pub async fn sandboxed_snapshot_manifest_is_renamed_before_the_report() {
    let Some(world) = caged().await else { return };
    let _agent = world.agent().await;
    world.fleet.say(taken);
    world.until_vmm("e1-start", "taken", is_taken).await;
    for name in ["memory", "state", "manifest.new", "disk-1.raw"] {
        let mode = folder(&world).join(name).metadata().unwrap().permissions().mode() & 0o777;
        assert_eq!(mode, 0o600, "{name}");
    }
    assert!(!folder(&world).join("disk-2.raw").exists(), "it only reads that");
    assert!(!is_named(&world));
    world.happen("e1-start", "snapshot-sealed").await;
    let done = until_news(&world, SnapshotUpdate::Done).await;
    assert_eq!((done.snapshot.as_str(), done.bytes_stored), ("s7", 60));
    assert_eq!(std::fs::read(folder(&world).join("manifest")).unwrap(), b"whole");
    assert!(!folder(&world).join("manifest.new").exists());
    assert_eq!(std::fs::read(folder(&world).join("disk-1.raw")).unwrap(), b"1");
    assert_eq!(times_asked(&world).await, 1);
}

pub async fn snapshot_completes_after_an_agent_crash_around_the_manifest_rename() {
    for named_before in [false, true] {
        let Some(world) = caged().await else { return };
        let agent = world.agent().await;
        world.fleet.say(taken);
        world.until_vmm("e1-start", "taken", is_taken).await;
        drop(agent);
        world.happen("e1-start", "snapshot-sealed").await;
        assert!(!is_named(&world), "only an agent names it");
        if named_before {
            let (unnamed, named) = (
                folder(&world).join("manifest.new"),
                folder(&world).join("manifest"),
            );
            std::fs::rename(unnamed, named).unwrap();
        }
        let _agent = world.agent().await;
        until_news(&world, SnapshotUpdate::Done).await;
        assert_eq!(std::fs::read(folder(&world).join("manifest")).unwrap(), b"whole");
        assert_eq!(times_asked(&world).await, 1);
    }
}

pub async fn failed_manifest_rename_fails_the_snapshot() {
    let Some(world) = caged().await else { return };
    let _agent = world.agent().await;
    world.fleet.say(taken);
    world.until_vmm("e1-start", "taken", is_taken).await;
    std::fs::remove_file(folder(&world).join("manifest.new")).unwrap();
    world.happen("e1-start", "snapshot-sealed").await;
    let ended = |call: &Call| match call {
        Call::Snapshot(report) if report.news() != SnapshotUpdate::Progress => Some(report.clone()),
        _ => None,
    };
    let told = world.fleet.until("its end", ended).await;
    assert_eq!(told.news(), SnapshotUpdate::Failed);
    let reason = told.reason.unwrap();
    assert_eq!(reason.code, Code::SnapshotFailed.as_str());
    assert!(
        reason.message.contains("the manifest of s7"),
        "{}",
        reason.message
    );
}

pub async fn a_vmm_that_is_too_old_keeps_its_lease_and_its_snapshot_fails_with_a_remedy() {
    let world = World::new().await;
    let _agent = world.agent().await;
    world.fleet.say(|script| {
        taken(script);
        script.desired.vms[0].spec.as_mut().unwrap().cmdline = "too-old".into();
    });
    let reason = until_news(&world, SnapshotUpdate::Failed).await.reason.unwrap();
    assert_eq!(reason.code, Code::ProtocolVersion.as_str());
    assert!(
        reason.message.contains("stop and start VM vm1"),
        "{}",
        reason.message
    );
    world.until_state("e1-start", VmmState::Running).await;
    assert_eq!(times_asked(&world).await, 0, "what it cannot do it is not asked");
    assert!(!folder(&world).exists());
}

/// Creates a snapshot's folder and returns a script that restores it as restore 9.
fn restored(world: &World) -> impl Fn(&mut Script) + use<> {
    let folder = folder(world);
    std::fs::create_dir_all(&folder).unwrap();
    std::fs::write(folder.join("memory"), "pages").unwrap();
    std::fs::write(
        folder.join("disk-1.raw"),
        vec![7; usize::try_from(BYTES).unwrap()],
    )
    .unwrap();
    let before = world.config.pools["default"].join("data");
    std::fs::create_dir(&before).unwrap();
    std::fs::write(before.join("data.raw"), "what is there now").unwrap();
    |script: &mut Script| {
        script.desired = with_disks(9);
        script.desired.vms[0].restore = Some(Restore {
            number: 9,
            snapshot: "s7".into(),
            source: Some(snapshot()),
            ..Restore::default()
        });
        script.grants = vec![("vm1".into(), 1)];
    }
}

fn content(world: &World, name: &str) -> Vec<u8> {
    std::fs::read(world.config.pools["default"].join("data").join(name)).unwrap_or_default()
}

fn times_begun(world: &World) -> usize {
    let calls = world.fleet.calls();
    calls.iter().filter(|call| matches!(call, Call::Begin(_))).count()
}

pub async fn restored_vm_gets_its_disk_content_and_waits_for_run_permission() {
    let world = World::new().await;
    let _agent = world.agent().await;
    world.fleet.say(restored(&world));
    world.until_state("e1-start", VmmState::Waiting).await;
    let config = std::fs::read(world.folder("e1-start").join("config.json")).unwrap();
    let config: serde_json::Value = serde_json::from_slice(&config).unwrap();
    assert_eq!(config["restore"], serde_json::json!({"folder": folder(&world)}));
    let path = config["disks"][0]["path"].as_str().unwrap();
    assert!(path.ends_with("data/data-9.raw"), "{path}");
    assert_eq!(
        content(&world, "data-9.raw"),
        std::fs::read(folder(&world).join("disk-1.raw")).unwrap()
    );
    assert_eq!(content(&world, "data.raw"), b"what is there now");
    let asked = |call: &Call| match call {
        Call::Begin(begin) => Some((begin.host.clone(), begin.epoch, begin.restore)),
        _ => None,
    };
    assert_eq!(
        world.fleet.until("asked", asked).await,
        ("host1".to_owned(), 1, 9)
    );
    // Heartbeats grant the run, but the log does not contain its start yet.
    world
        .fleet
        .until_calls("asked again and again", |calls| {
            calls.iter().filter(|call| matches!(call, Call::Begin(_))).count() > 2
        })
        .await;
    world.fleet.until_heartbeats(10).await;
    world.until_state("e1-start", VmmState::Waiting).await;
    world.fleet.say(|script| script.begin = Some(false));
    world.fleet.until_heartbeats(10).await;
    world.until_state("e1-start", VmmState::Waiting).await;
    world.fleet.say(|script| script.begin = Some(true));
    world.until_state("e1-start", VmmState::Running).await;
    let copied = |call: &Call| match call {
        Call::Snapshot(report) if report.restore == 9 => report.progress,
        _ => None,
    };
    assert_eq!(
        world.fleet.until("how far it is", copied).await.bytes_total,
        BYTES
    );
}

pub async fn restore_continues_after_an_agent_crash_before_the_vm_runs() {
    let world = World::new().await;
    let agent = world.agent().await;
    world.fleet.say(restored(&world));
    let info = world.until_state("e1-start", VmmState::Waiting).await;
    world
        .fleet
        .until_calls("asked", |calls| {
            calls.iter().any(|call| matches!(call, Call::Begin(_)))
        })
        .await;
    drop(agent);
    world.fleet.forget_calls();
    let agent = world.agent().await;
    world
        .fleet
        .until_calls("asked anew", |calls| {
            calls.iter().any(|call| matches!(call, Call::Begin(_)))
        })
        .await;
    world.fleet.until_heartbeats(5).await;
    world.until_state("e1-start", VmmState::Waiting).await;
    drop(agent);
    // The log contains the run's start, but the answer was lost.
    world.fleet.say(|script| script.desired.vms[0].restore = None);
    let agent = world.agent().await;
    let now = world.until_state("e1-start", VmmState::Running).await;
    assert_eq!(now.pid, info.pid);
    drop(agent);
    world.fleet.forget_calls();
    let _agent = world.agent().await;
    let granted = |now: &VmmInfo| now.deadline_boottime_ns > info.deadline_boottime_ns;
    world.until_vmm("e1-start", "granted on", granted).await;
    assert_eq!(times_begun(&world), 0, "what runs is not begun again");
}

pub async fn failed_restore_is_reported_and_overwrites_no_data() {
    let world = World::new().await;
    let _agent = world.agent().await;
    world.fleet.say(restored(&world));
    kill_9(&world.until_state("e1-start", VmmState::Waiting).await);
    world.fleet.until_vm(VmState::Failed, 1).await;
    assert_eq!(content(&world, "data.raw"), b"what is there now");

    // First the disk is missing, then the memory; without the disk no VMM is started.
    for (gone, code) in [("disk-1.raw", Code::SnapshotDamaged), ("memory", Code::VmmDied)] {
        let world = World::new().await;
        let restored = restored(&world);
        std::fs::remove_file(folder(&world).join(gone)).unwrap();
        let _agent = world.agent().await;
        world.fleet.say(restored);
        let reason = world.fleet.until_vm(VmState::Failed, 1).await.reason.unwrap();
        assert_eq!(reason.code, code.as_str(), "{}", reason.message);
        assert_eq!(times_begun(&world), 0);
        assert_eq!(content(&world, "data.raw"), b"what is there now");
    }
}

pub async fn content_replaced_by_a_restore_is_removed_on_request() {
    let world = World::new().await;
    let restored = restored(&world);
    world.fleet.say(restored);
    world.fleet.say(|script| {
        script.begin = Some(true);
        script.desired.jobs = vec![Job::from(job::Work::Removal(Removal {
            pool: "default".into(),
            volume: "data".into(),
            ..Removal::default()
        }))];
    });
    let _agent = world.agent().await;
    until_removed(&world).await;
    assert!(!world.config.pools["default"].join("data/data.raw").exists());
    world.until_state("e1-start", VmmState::Running).await;
    assert_eq!(content(&world, "data-9.raw").len() as u64, BYTES);
}
