//! Tests volume resizes that a host tests first, pool size limits, and sizes recorded before these checks existed.

use drover_proto::Code;
use drover_proto::v1::command::Kind;
use drover_proto::v1::job::Work;
use drover_proto::v1::{
    CreateVolume, HostSpec, JobUpdate, MoveVolumeRequest, PoolLimit, ReportJobRequest, ResizeVolume,
    SnapshotUpdate, Volume, WatchDesiredRequest,
};
use drover_state::HostView;

use crate::access::quotas::{quota, used};
use crate::common::*;
use crate::recovery::restore::formed;
use crate::storage::volume_moves::with_both_pools;

const MIB: u64 = 1 << 20;

/// Registers an agent that tests new volume sizes. The pool `default` allows 100 MiB, and `fast` 4 MiB.
fn upgraded(host: &str) -> Kind {
    let limit = |(pool, mib): (&str, u64)| PoolLimit {
        pool: pool.into(),
        file_bytes_max: mib * MIB,
    };
    Kind::RegisterHost(HostSpec {
        supports_growth_trials: true,
        pool_limits: [("default", 100), ("fast", 4)].map(limit).into(),
        ..with_both_pools(host)
    })
}

/// vm1 runs on host1, whose agent is old, with `data` of 8 MiB.
fn old_cluster() -> Cluster {
    let mut c = formed("prod", 1_000);
    c.ok(Kind::RegisterHost(with_both_pools("host1")));
    c.ok(create_volume("data", "", 8 * MIB));
    c.ok(create_with_disks("vm1", &["data"]));
    c.run("vm1", "host1");
    c
}

fn cluster() -> Cluster {
    let mut c = old_cluster();
    c.ok(upgraded("host2"));
    c.ok(upgraded("host3"));
    c
}

fn resize(name: &str, mib: u64) -> Kind {
    Kind::ResizeVolume(ResizeVolume {
        name: name.into(),
        size_bytes: mib * MIB,
    })
}

fn data(c: &Cluster) -> &Volume {
    c.state.volume("data").unwrap()
}

/// The current size of `data` and its pending size, if any, in MiB.
fn sizes(c: &Cluster) -> (u64, Option<u64>) {
    let growth = data(c).growth.map(|growth| growth.size_bytes / MIB);
    (data(c).size_bytes / MIB, growth)
}

/// The host's report on its resize test, or `None` if it has no such job.
fn tried(c: &Cluster, host: &str, update: JobUpdate, file_mib: Option<u64>) -> Option<Kind> {
    let request = WatchDesiredRequest {
        knows_jobs: true,
        ..WatchDesiredRequest::default()
    };
    let jobs = HostView::new(&c.state, host).answer(&request).jobs;
    let mut works = jobs.into_iter().filter_map(|job| job.work);
    let work = works.find(|work| matches!(work, Work::VolumeGrowth(_)))?;
    work.command(&ReportJobRequest {
        host: host.into(),
        update: update.into(),
        file_bytes: file_mib.map(|mib| mib * MIB),
        ..ReportJobRequest::default()
    })
}

fn passed(c: &Cluster, host: &str) -> Kind {
    tried(c, host, JobUpdate::Done, None).unwrap()
}

#[test]
fn volume_resize_applies_only_after_a_host_verifies_the_size() {
    let mut c = cluster();
    c.ok(resize("data", 16));
    assert_eq!(sizes(&c), (8, Some(16)));
    c.ok(passed(&c, "host2"));
    assert_eq!((sizes(&c), data(&c).initial_bytes), ((16, None), 8 * MIB));
}

#[test]
fn pending_resize_counts_towards_the_quota_until_withdrawn() {
    let mut c = cluster();
    c.ok(update("vm1", |change| {
        change.set_labels = vec!["team=web".into()]
    }));
    let volume = Some(Volume {
        name: "kept".into(),
        size_bytes: 8 * MIB,
        kept_for: vec!["team=web".into()],
        ..Volume::default()
    });
    c.ok(Kind::CreateVolume(CreateVolume { volume }));
    c.ok(quota([0, 0, 24]));
    for name in ["data", "kept"] {
        assert_eq!(c.refused(resize(name, 17)), Code::QuotaExceeded, "{name}");
    }

    c.ok(resize("data", 16));
    assert_eq!((sizes(&c), used(&c)[2]), ((8, Some(16)), 24));
    assert_eq!(c.refused(resize("kept", 9)), Code::QuotaExceeded);
    c.ok(tried(&c, "host2", JobUpdate::Failed, None).unwrap());
    assert_eq!(used(&c)[2], 16);

    c.ok(resize("kept", 16));
    assert_eq!(used(&c)[2], 24);
    c.ok(passed(&c, "host2"));
    assert_eq!(c.state.volume("kept").unwrap().size_bytes, 16 * MIB);
    assert_eq!(used(&c)[2], 24);
}

#[test]
fn failed_resize_keeps_previous_volume_size() {
    let mut c = cluster();
    c.ok(resize("data", 16));
    c.ok(passed(&c, "host2"));
    c.ok(resize("data", 90));
    let failed = tried(&c, "host2", JobUpdate::Failed, Some(8)).unwrap();
    let event = "volume.resize_failed: data has 16 MiB, its resize to 90 MiB was withdrawn";
    assert!(c.events_of(failed)[0].starts_with(event));
    assert_eq!((sizes(&c), data(&c).growth_failure.is_some()), ((16, None), true));
    c.ok(resize("data", 20));
    assert_eq!(
        (sizes(&c), data(&c).growth_failure.is_some()),
        ((16, Some(20)), false)
    );
}

#[test]
fn resize_reports_for_superseded_requests_or_from_lost_hosts_are_ignored() {
    let mut c = cluster();
    c.ok(resize("data", 16));
    let replaced = passed(&c, "host2");
    c.ok(resize("data", 8));
    assert_eq!(sizes(&c), (8, None));
    c.ok(resize("data", 32));
    assert!(!c.ok(replaced).current);
    let late = tried(&c, "host2", JobUpdate::Failed, None).unwrap();
    c.ok(host_down("host2"));
    assert!(!c.ok(late).current);
    c.ok(passed(&c, "host3"));
    assert_eq!(sizes(&c), (32, None));
}

#[test]
fn resize_waits_for_a_snapshot_that_started_later() {
    let mut c = cluster();
    c.ok(resize("data", 16));
    let early = passed(&c, "host2");
    let id = c.ok(take("vm1", "nightly")).snapshot.unwrap().id;
    assert!(!c.ok(early).current);
    assert_eq!(tried(&c, "host2", JobUpdate::Done, None), None);
    c.ok(news("host1", &id, c.epoch("vm1"), SnapshotUpdate::Done));
    c.ok(passed(&c, "host2"));
    assert_eq!(sizes(&c), (16, None));
}

#[test]
fn sizes_beyond_the_limit_of_a_pool_are_refused_with_the_limit() {
    let mut c = cluster();
    c.ok(create_volume("spare", "", 100 * MIB));
    let moved = Kind::MoveVolume(MoveVolumeRequest {
        name: "spare".into(),
        pool: "fast".into(),
        ..MoveVolumeRequest::default()
    });
    for (kind, limit) in [
        (resize("data", 101), "at most 100 MiB"),
        (create_volume("large", "fast", 5 * MIB), "at most 4 MiB"),
        (moved, "at most 4 MiB"),
    ] {
        let fault = c.fault(kind);
        assert!(fault.message.contains(limit), "{fault}");
    }
}

#[test]
fn oversized_volume_record_is_reset_to_actual_file_size() {
    let mut c = old_cluster();
    c.ok(resize("data", 12));
    c.ok(resize("data", 2_000));
    let id = c.ok(take("vm1", "nightly")).snapshot.unwrap().id;
    c.ok(news("host1", &id, c.epoch("vm1"), SnapshotUpdate::Done));
    assert_eq!(sizes(&c), (2_000, None));
    c.ok(upgraded("host2"));
    assert_eq!(c.refused(resize("data", 20)), Code::VolumeNotReady);
    c.ok(tried(&c, "host2", JobUpdate::Failed, Some(12)).unwrap());
    assert_eq!(sizes(&c), (12, None));
    assert_eq!(c.state.snapshot(&id).unwrap().volumes[0].size_bytes, 12 * MIB);
    assert_eq!(c.refused(resize("data", 11)), Code::InvalidArgument);
    c.ok(resize("data", 20));
    c.ok(passed(&c, "host2"));
    assert_eq!(sizes(&c), (20, None));
}

#[test]
fn volume_can_shrink_only_if_created_above_pool_size_limit() {
    let mut c = old_cluster();
    c.ok(create_volume("large", "", 2_000 * MIB));
    c.ok(upgraded("host2"));
    let volume = c.ok(resize("large", 20)).volume.unwrap();
    assert_eq!((volume.size_bytes, volume.initial_bytes), (20 * MIB, 0));
    assert_eq!(c.refused(resize("large", 10)), Code::InvalidArgument);
}
