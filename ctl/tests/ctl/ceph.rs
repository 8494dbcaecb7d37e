//! `ctl ceph status` and `remove-disk`.

use drover_proto::v1::{self, CephPhase};
use drover_proto::{ApiError, Code};
use serde_json::json;

use crate::fake::Fake;

/// osd.3 of `host`, which is down.
pub fn dead_disk(host: &str, phase: CephPhase) -> v1::CephDaemonStatus {
    let daemon = v1::CephDaemon {
        kind: v1::CephDaemonKind::Osd.into(),
        id: format!("uuid-{host}"),
        host: host.into(),
        phase: phase.into(),
        osd: Some(3),
        device: "/dev/sdb".into(),
        serial: "S123".into(),
        size_bytes: 8 << 30,
        ..Default::default()
    };
    let problem = v1::CephProblem {
        code: "disk_down".into(),
        severity: v1::CephHealth::Warning.into(),
        message: "osd.3 is down".into(),
        remedy: "replace it".into(),
    };
    v1::CephDaemonStatus {
        daemon: Some(daemon),
        up: Some(false),
        osd: Some(v1::CephOsd::default()),
        problem: Some(problem),
    }
}

/// A managed Ceph with these daemons and their problems.
pub fn status(daemons: Vec<v1::CephDaemonStatus>) -> v1::CephStatus {
    let cluster = v1::CephClusterStatus {
        fsid: "f1".into(),
        managed: true,
        pools: vec!["default".into()],
        health: v1::CephHealth::Warning.into(),
        problems: daemons
            .iter()
            .filter_map(|daemon| daemon.problem.clone())
            .collect(),
        usage: Some(v1::CephUsage {
            size_bytes: 24 << 30,
            used_bytes: 3 << 30,
            ..Default::default()
        }),
        daemons,
        ..Default::default()
    };
    v1::CephStatus {
        clusters: vec![cluster],
        permit: None,
    }
}

/// A cluster that answers a removal with host1's disk in `phase`, and then shows the disk `later`.
fn removing(phase: CephPhase, later: v1::CephDaemonStatus) -> Fake {
    let fake = Fake::start();
    fake.state().feature_level = 4;
    fake.state().ceph_disk = dead_disk("host1", phase).daemon.map(Ok);
    fake.state().ceph = status(vec![later]);
    fake
}

#[test]
fn the_status_shows_each_daemon_and_each_problem_with_its_fix() {
    let fake = Fake::start();
    let monitor = v1::CephDaemonStatus {
        daemon: Some(v1::CephDaemon {
            kind: v1::CephDaemonKind::Monitor.into(),
            id: "host2".into(),
            host: "host2".into(),
            phase: CephPhase::Ready.into(),
            ..Default::default()
        }),
        up: Some(true),
        ..Default::default()
    };
    fake.state().ceph = status(vec![monitor, dead_disk("host1", CephPhase::Ready)]);
    fake.state().ceph.permit = Some(v1::CephPermit {
        host: "host1".into(),
        ..Default::default()
    });
    let expected = "\
Ceph f1, managed by Drover
health: warning
pools: default
space: 3.0 GiB of 24.0 GiB used, counting all copies
monitors: host2 (up)

HOST   OSD    STATE     USED  SIZE    VERSION  DEVICE    SERIAL
host1  osd.3  down,out  -     8.0GiB  -        /dev/sdb  S123

warning: osd.3 is down [disk_down]
  fix: replace it

maintenance permit: host1 since ";
    let ended = fake.run("ceph status");
    assert!(
        ended.code == Some(0) && ended.stdout.starts_with(expected),
        "{ended:?}"
    );
    let cluster = &fake.run("ceph status -o json").json()["clusters"][0];
    assert_eq!(cluster["monitors"][0]["name"], "mon.host2");
    assert_eq!(cluster["disks"][0]["in"], false);
    assert_eq!(cluster["problems"][0]["remedy"], "replace it");
}

#[test]
fn the_status_tells_a_silent_ceph_from_none() {
    let fake = Fake::start();
    assert!(
        fake.run("ceph status")
            .stdout
            .starts_with("the cluster uses no Ceph")
    );
    assert_eq!(
        fake.run("ceph status -o json").json(),
        json!({"clusters": [], "permit": null})
    );
    fake.state().ceph.clusters = vec![v1::CephClusterStatus::default()];
    let shown = fake.run("ceph status").stdout;
    assert!(
        shown.contains("health: unknown") && shown.contains("space: unknown"),
        "{shown}"
    );
}

#[test]
fn a_removal_ends_although_another_disk_has_got_the_number() {
    let fake = removing(CephPhase::Leaving, dead_disk("host2", CephPhase::Ready));
    let ended = fake.run("ceph remove-disk host1:osd.3");
    assert_eq!(
        ended.stdout, "osd.3 is removed; its disk /dev/sdb with serial number S123 was not erased\n",
        "{ended:?}"
    );
}

#[test]
fn a_removal_that_waits_says_why_and_how_to_cancel_it() {
    let fake = removing(CephPhase::Leaving, dead_disk("host1", CephPhase::Leaving));
    let ended = fake.run("ceph remove-disk host1:3 --timeout 1ms");
    let words = "fix: replace it; the removal continues, `ctl ceph remove-disk host1:osd.3 --cancel`";
    assert!(ended.code == Some(7) && ended.stderr.contains(words), "{ended:?}");
}

#[test]
fn a_removal_that_another_user_cancels_is_no_success() {
    let fake = removing(CephPhase::Leaving, dead_disk("host1", CephPhase::Returning));
    assert_eq!(fake.run("ceph remove-disk host1:3").code, Some(6));
}

#[test]
fn the_options_of_a_removal_reach_the_cluster() {
    use CephPhase::{Leaving, Ready, Returning};
    for (options, flags, phase, words) in [
        ("--no-wait", [false; 3], Leaving, "removing osd.3"),
        ("--no-wait --lost", [true, false, false], Leaving, "removing"),
        (
            "--no-wait --lost --abandon-data",
            [true, true, false],
            Leaving,
            "removing",
        ),
        ("--cancel", [false, false, true], Returning, "cancelled"),
        ("--cancel", [false, false, true], Ready, "is not being removed"),
    ] {
        let fake = removing(phase, dead_disk("host1", phase));
        let ended = fake.run(&format!("ceph remove-disk host1:3 {options}"));
        assert!(ended.stdout.contains(words), "{ended:?}");
        let sent = fake.state().disk_removals.remove(0);
        assert_eq!((sent.host.as_str(), sent.disk.as_str()), ("host1", "3"));
        assert_eq!([sent.lost, sent.abandon_data, sent.cancel], flags);
        assert_eq!(ended.stderr.contains("will be lost"), sent.abandon_data);
    }
}

#[test]
fn a_refused_removal_has_the_exit_code_of_its_reason() {
    let fake = Fake::start();
    fake.state().feature_level = 4;
    for (code, exit) in [
        (Code::CephDiskNotFound, 3),
        (Code::CephUnsafe, 4),
        (Code::CephConflict, 4),
        (Code::CephUnavailable, 1),
    ] {
        fake.state().ceph_disk = Some(Err(ApiError::new(code, "why")));
        let ended = fake.run("ceph remove-disk host1:3");
        assert!(
            ended.code == Some(exit) && ended.stderr.contains(code.as_str()),
            "{ended:?}"
        );
    }
}
