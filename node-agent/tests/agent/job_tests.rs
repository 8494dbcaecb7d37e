//! Tests of jobs and their reports.

use drover_proto::Code;
use drover_proto::v1::job::Work;
use drover_proto::v1::*;

use crate::fake_fleet::Call;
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

pub fn result_of(call: &Call, id: &str) -> Option<ReportJobRequest> {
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
    world.fleet.say(|script| script.desired.jobs.clone_from(&jobs));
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
}

pub async fn a_rejected_job_report_is_repeated() {
    let world = World::new().await;
    world.fleet.say(|script| {
        script.rejects_jobs = true;
        script.desired.jobs = vec![Job::from(Work::Removal(removal()))];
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
        script.lineage = Some(lineage(0));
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
