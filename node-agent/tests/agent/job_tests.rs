//! Tests of jobs and their reports. The tests of volumes and snapshots cover a controller that does not support jobs.

use drover_proto::Code;
use drover_proto::v1::job::Work;
use drover_proto::v1::*;

use crate::fake_fleet::{Call, JobAnswer};
use crate::world::World;

const IMAGE: &[u8] = &[7; 4096];

/// Writes the host's image, and returns a volume whose import expects the image to contain `expected`.
fn importing(world: &World, name: &str, content_id: u64, expected: &[u8]) -> Volume {
    std::fs::write(world.config.images_dir.join("root.raw"), IMAGE).unwrap();
    Volume {
        name: name.into(),
        pool: "default".into(),
        size_bytes: 1 << 20,
        content_id,
        image: "root.raw".into(),
        image_blake3: blake3::hash(expected).to_hex().to_string(),
        importing: true,
        ..Volume::default()
    }
}

fn removal() -> Removal {
    Removal {
        pool: "default".into(),
        volume: "old".into(),
        content_id: 3,
        ..Removal::default()
    }
}

fn result_of(call: &Call, id: &str) -> Option<ReportJobRequest> {
    match call {
        Call::Job(report) if report.id == id && report.update() != JobUpdate::Progress => {
            Some(report.clone())
        }
        _ => None,
    }
}

pub async fn each_job_is_reported_as_done_or_as_failed_with_its_reason() {
    let world = World::new().await;
    let unknown = Job {
        id: "later/kind".into(),
        work: None,
    };
    let jobs = vec![
        Job::from(Work::Removal(removal())),
        Job::from(Work::ImageImport(importing(&world, "root", 9, IMAGE))),
        Job::from(Work::ImageImport(importing(&world, "other", 10, b"another"))),
        unknown,
    ];
    world.fleet.say(|script| {
        script.job_answer = JobAnswer::Current(true);
        script.desired.jobs.clone_from(&jobs);
    });
    let _agent = world.agent().await;
    let expected = [
        (JobUpdate::Done, ""),
        (JobUpdate::Done, ""),
        (JobUpdate::Failed, Code::ImageUnusable.as_str()),
        (JobUpdate::Failed, Code::ProtocolVersion.as_str()),
    ];
    for (job, (update, code)) in jobs.iter().zip(expected) {
        let report = world.fleet.until(&job.id, |call| result_of(call, &job.id)).await;
        assert_eq!((report.host.as_str(), report.update()), ("host1", update));
        assert_eq!(report.reason.unwrap_or_default().code, code);
    }
    let content = std::fs::read(world.config.pools["default"].join("root/data-9.raw")).unwrap();
    assert!(content.starts_with(IMAGE));
    let is_older = |call: &Call| matches!(call, Call::Volume(_) | Call::Snapshot(_));
    assert!(!world.fleet.calls().iter().any(is_older));
}

pub async fn job_report_falls_back_to_the_legacy_call_for_an_older_leader() {
    let world = World::new().await;
    world.fleet.say(|script| {
        script.job_answer = JobAnswer::LeaderTooOld;
        script.desired.jobs = vec![Job::from(Work::Removal(removal()))];
    });
    let _agent = world.agent().await;
    let older = |call: &Call| match call {
        Call::Snapshot(report) => Some(report.clone()),
        _ => None,
    };
    let report = world.fleet.until("the removal", older).await;
    assert_eq!(report.news(), SnapshotUpdate::Removed);
    assert_eq!(report.removal, Some(removal()));
}

pub async fn job_from_an_older_leader_is_reported_until_a_newer_leader_accepts() {
    let world = World::new().await;
    world.fleet.say(|script| {
        script.job_answer = JobAnswer::Current(false);
        script.desired.removals = vec![removal()];
    });
    let _agent = world.agent().await;
    let id = Job::from(Work::Removal(removal())).id;
    let twice = |calls: &[Call]| calls.iter().filter_map(|call| result_of(call, &id)).count() >= 2;
    world.fleet.until_calls("two reports", twice).await;
}

pub async fn a_job_is_reported_again_to_a_restored_cluster_with_the_same_desired_state() {
    let world = World::new().await;
    let job = Job::from(Work::Removal(removal()));
    let lineage = |restores| Lineage {
        formed_ms: 1,
        restores,
    };
    world.fleet.say(|script| {
        (script.lineage, script.job_answer) = (Some(lineage(0)), JobAnswer::Current(true));
        script.desired.jobs = vec![job.clone()];
    });
    let _agent = world.agent().await;
    world.fleet.until(&job.id, |call| result_of(call, &job.id)).await;
    world.fleet.until_heartbeats(2).await;
    world.fleet.forget_calls();
    world
        .fleet
        .say(|script| (script.lineage, script.restored) = (Some(lineage(5)), true));
    world.fleet.until(&job.id, |call| result_of(call, &job.id)).await;
}
