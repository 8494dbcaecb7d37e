//! The hand-over between two processes, of which one is killed at each of its steps: the other one goes on, whole.
//!
//! The test is agents and controllers: it says how a migration has ended, and who may run. `chaos-tests/cluster` has them real.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use drover_proto::Code;
use drover_proto::v1::{VmmState, WatchInfoRequest};

use crate::common::{PATIENCE, World, has_seconds, incoming_by};
use crate::inside::Caged;
use crate::running::watch;

/// From the source's pause until it is told the outcome.
const STEPS: [&str; 8] = [
    "source.after_pause",
    "source.after_last_pages",
    "target.after_last_pages",
    "source.after_state",
    "target.before_restore",
    "target.before_ready",
    "target.after_ready",
    "source.ready_received",
];
/// From here on the target has all, and needs its source no more.
const ALL_SENT: usize = 4;

/// The VM has this disk in a world where there is one.
const DISK: &str = "disk.raw";

/// Where VMMs wait: see `drover_failpoints`.
pub struct Points(pub PathBuf);

impl Points {
    pub fn new(world: &World) -> Self {
        let dir = world.path().join("points");
        fs::create_dir(&dir).unwrap();
        Self(dir)
    }

    pub fn hold(&self, point: &str) {
        fs::write(self.0.join(point), "").unwrap();
    }

    pub async fn await_reached(&self, point: &str) {
        let (reached, began) = (self.0.join(format!("{point}.reached")), Instant::now());
        while !reached.exists() {
            assert!(began.elapsed() < PATIENCE, "nobody comes to {point}");
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        fs::remove_file(reached).unwrap();
    }

    pub fn release(&self, point: &str) {
        fs::remove_file(self.0.join(point)).unwrap();
    }
}

/// A VMM outside a sandbox, from which it could not see the points.
async fn start(world: &World, points: &Path, host: &str, epoch: u64, incoming: Option<&str>) -> Caged {
    let change = |config: &mut serde_json::Value| {
        config.as_object_mut().unwrap().remove("sandbox");
        let disk = world.path().join(DISK);
        if disk.exists() {
            config["disks"] = serde_json::json!([{"path": disk, "serial": "d"}]);
        }
        if let Some(migration) = incoming {
            incoming_by(config, migration, "host1");
        }
    };
    Caged::start_with(world, host, epoch, change, |command| {
        command.env("DROVER_POINTS_DIR", points)
    })
    .await
}

/// Has `source` send its VM to a new process on host2, which is returned when either is at `point`.
async fn send_until(
    world: &World,
    points: &Points,
    source: &mut Caged,
    migration: &str,
    point: &str,
) -> Caged {
    let mut target = start(world, &points.0, "host2", 2, Some(migration)).await;
    let info = watch(&mut target.vmm, "address", |info| !info.listen_addr.is_empty()).await;
    points.hold(point);
    source.send(migration, info.listen_addr, None).await;
    points.await_reached(point).await;
    target
}

#[tokio::test(flavor = "multi_thread")]
async fn a_target_killed_at_any_step_of_the_hand_over_leaves_its_source_to_run_on() {
    needs_kvm!();
    let world = World::new();
    let points = Points::new(&world);
    let mut source = start(&world, &points.0, "host1", 1, None).await;
    source.grant().await;
    source.console("lines", has_seconds(1)).await;
    for (at, point) in STEPS.into_iter().enumerate() {
        let migration = format!("m{at}");
        let target = send_until(&world, &points, &mut source, &migration, point).await;
        drop(target);
        points.release(point);
        source.outcome(&migration, false).await;
        source.state(VmmState::Running).await;
        source.more_seconds().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_source_killed_at_any_step_of_the_hand_over_is_followed_by_a_target_that_has_all_and_by_no_other() {
    needs_kvm!();
    for (at, point) in STEPS.into_iter().enumerate() {
        let world = World::new();
        let points = Points::new(&world);
        let mut source = start(&world, &points.0, "host1", 1, None).await;
        source.grant().await;
        source.console("lines", has_seconds(1)).await;
        let mut target = send_until(&world, &points, &mut source, "m1", point).await;
        drop(source);
        points.release(point);
        let ended = watch(&mut target.vmm, "an end", |info| {
            let failed = info
                .migration
                .as_ref()
                .is_some_and(|migration| migration.failure.is_some());
            failed || info.state() == VmmState::Ready || info.state() == VmmState::Failed
        })
        .await;
        if ended.state() == VmmState::Ready {
            target.grant().await;
            target.more_seconds().await;
        }
        let has_all = ended.state() == VmmState::Ready;
        assert!(has_all || at < ALL_SENT, "{point}: {ended:?}");
        assert!(!has_all || at >= ALL_SENT - 2, "{point}: {ended:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_migration_that_is_called_off_leaves_its_source_to_run_on_and_its_target_never_runs() {
    needs_kvm!();
    let world = World::new();
    let points = Points::new(&world);
    let mut source = start(&world, &points.0, "host1", 1, None).await;
    source.grant().await;
    source.console("lines", has_seconds(1)).await;
    let steps = [
        "source.after_hello",
        "source.round_end",
        "source.after_pause",
        "target.before_ready",
        "target.after_ready",
    ];
    for (at, point) in steps.into_iter().enumerate() {
        let migration = format!("m{at}");
        let mut target = send_until(&world, &points, &mut source, &migration, point).await;
        // Told while it is at that step.
        tokio::join!(source.outcome(&migration, false), async { points.release(point) });
        source.state(VmmState::Running).await;
        source.more_seconds().await;
        let info = target.vmm.watch_info(WatchInfoRequest::default()).await;
        assert_ne!(info.unwrap().into_inner().state(), VmmState::Running, "{point}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_disk_that_somebody_else_locks_during_the_hand_over_ends_the_migration_and_not_the_vm() {
    needs_kvm!();
    let world = World::new();
    let points = Points::new(&world);
    let disk = fs::File::create(world.path().join(DISK)).unwrap();
    disk.set_len(1 << 20).unwrap();
    let mut source = start(&world, &points.0, "host1", 1, None).await;
    source.grant().await;
    source.console("lines", has_seconds(1)).await;
    let step = "target.before_restore";
    let mut target = send_until(&world, &points, &mut source, "m1", step).await;
    // As a backup does, just when nobody has it.
    disk.try_lock().unwrap();
    points.release(step);
    let ended = watch(&mut target.vmm, "an end", |info| {
        matches!(info.state(), VmmState::Ready | VmmState::Failed)
    });
    let reason = ended
        .await
        .reason
        .expect("the target was ready with a disk that another has");
    assert_eq!(reason.code, Code::DiskLocked.as_str(), "{}", reason.message);
    disk.unlock().unwrap();
    source.outcome("m1", false).await;
    source.state(VmmState::Running).await;
    source.more_seconds().await;
}
