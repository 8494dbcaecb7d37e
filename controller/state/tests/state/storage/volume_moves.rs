//! Tests volume moves between pools: which copy is used afterwards, and which is removed.

use drover_proto::Code;
use drover_proto::v1::command::Kind;
use drover_proto::v1::{
    CancelVolumeMoveRequest, HostSpec, MoveVolumeRequest, RaiseFeatureLevel, ReportVolumeRequest,
    ResizeVolume, Volume, VolumeUpdate,
};
use drover_state::levels::VOLUME_MOVES;
use drover_state::{State, desired};

use crate::common::*;
use crate::recovery::adoption::end;

const MIB: u64 = 1 << 20;

pub fn with_both_pools(host: &str) -> HostSpec {
    HostSpec {
        pools: vec!["default".into(), "fast".into()],
        supports_volume_moves: true,
        ..host_spec(host)
    }
}

/// A cluster in which host2 and host3 have both pools. The stopped VM vm1 has `data`.
fn cluster() -> Cluster {
    let mut c = Cluster::new();
    c.ok(Kind::RaiseFeatureLevel(RaiseFeatureLevel { level: VOLUME_MOVES }));
    for host in ["host2", "host3"] {
        c.ok(Kind::RegisterHost(with_both_pools(host)));
    }
    c.ok(create_volume("data", "", 8 * MIB));
    c.ok(create_with_disks("vm1", &["data"]));
    c.run("vm1", "host1");
    end(&mut c, "vm1", stop);
    c
}

pub fn run_again(c: &mut Cluster, vm: &str, host: &str) {
    c.ok(start(vm));
    c.run(vm, host);
}

pub fn move_to(name: &str, pool: &str) -> Kind {
    Kind::MoveVolume(MoveVolumeRequest {
        name: name.into(),
        pool: pool.into(),
        ..MoveVolumeRequest::default()
    })
}

/// Starts a volume move, and returns the content id of the copy.
pub fn begin_move(c: &mut Cluster, name: &str, pool: &str) -> u64 {
    c.ok(move_to(name, pool))
        .volume
        .unwrap()
        .moving
        .unwrap()
        .content_id
}

pub fn copied(host: &str, name: &str, content_id: u64, news: VolumeUpdate) -> Kind {
    Kind::ReportVolume(ReportVolumeRequest {
        host: host.into(),
        volume: name.into(),
        content_id,
        news: news.into(),
        ..ReportVolumeRequest::default()
    })
}

fn cancel(content_id: u64) -> Kind {
    Kind::CancelVolumeMove(CancelVolumeMoveRequest {
        name: "data".into(),
        content_id,
        ..CancelVolumeMoveRequest::default()
    })
}

fn data(c: &Cluster) -> Volume {
    c.state.volume("data").unwrap().clone()
}

pub fn removals(c: &Cluster) -> Vec<(String, u64)> {
    let all = ["host1", "host2", "host3"].map(|host| desired(&c.state, host).removals());
    let all = all.concat().into_iter();
    all.map(|removal| (removal.pool, removal.content_id)).collect()
}

#[test]
fn old_file_is_removed_only_after_the_move_commits() {
    let mut c = cluster();
    let old = data(&c);
    let copy = begin_move(&mut c, "data", "fast");
    assert_eq!((data(&c).content_id, removals(&c)), (old.content_id, vec![]));
    assert_eq!(State::decode(&c.state.encode()).unwrap(), c.state);
    assert!(c.ok(copied("host2", "data", copy, VolumeUpdate::Filled)).current);
    let new = data(&c);
    assert_eq!((&*new.pool, new.content_id, &new.moving), ("fast", copy, &None));
    assert!(new.writer_generation > old.writer_generation);
    for late in [VolumeUpdate::Filled, VolumeUpdate::Failed] {
        assert!(!c.ok(copied("host3", "data", copy, late)).current);
    }
    assert_eq!(c.refused(cancel(copy)), Code::InvalidArgument);
    assert_eq!(
        (data(&c), removals(&c)),
        (new, vec![("default".into(), old.content_id)])
    );
}

#[test]
fn late_copy_report_is_ignored_after_a_start_cancel_or_failure() {
    type Ending = fn(&mut Cluster, u64);
    let endings: [(Ending, &str); 3] = [
        (|c, _| run_again(c, "vm1", "host1"), "volume_in_use"),
        (|c, copy| drop(c.ok(cancel(copy))), "cancelled"),
        (
            |c, copy| drop(c.ok(copied("host2", "data", copy, VolumeUpdate::Failed))),
            "internal",
        ),
    ];
    for (ending, code) in endings {
        let mut c = cluster();
        let old = data(&c);
        let copy = begin_move(&mut c, "data", "fast");
        ending(&mut c, copy);
        assert!(!c.ok(copied("host2", "data", copy, VolumeUpdate::Filled)).current);
        let now = data(&c);
        assert_eq!(
            (now.pool, now.content_id, now.moving),
            (old.pool, old.content_id, None)
        );
        assert_eq!(now.move_failure.unwrap().code, code);
        assert_eq!(removals(&c), [("fast".into(), copy)]);
    }
}

#[test]
fn report_for_an_earlier_move_does_not_end_the_current_move() {
    let mut c = cluster();
    let first = begin_move(&mut c, "data", "fast");
    c.ok(cancel(0));
    let second = begin_move(&mut c, "data", "fast");
    assert!(!c.ok(copied("host2", "data", first, VolumeUpdate::Filled)).current);
    assert_eq!(c.refused(cancel(first)), Code::InvalidArgument);
    assert_eq!(data(&c).moving.unwrap().content_id, second);
}

#[test]
fn move_is_reassigned_to_another_host_or_waits_with_a_reason() {
    let mut c = cluster();
    let copy = begin_move(&mut c, "data", "fast");
    let orders =
        |c: &Cluster| ["host1", "host2", "host3"].map(|host| desired(&c.state, host).volume_moves().len());
    assert_eq!(orders(&c), [0, 1, 0]);
    c.ok(host_down("host2"));
    assert_eq!(orders(&c), [0, 0, 1]);
    assert!(!c.ok(copied("host2", "data", copy, VolumeUpdate::Failed)).current);
    c.ok(host_down("host3"));
    let reason = &c.state.volumes_with_users()[0].pending_reason;
    assert_eq!(reason, "no host that is up has both pool default and pool fast");
}

#[test]
fn moving_volume_rejects_other_changes() {
    let mut c = cluster();
    begin_move(&mut c, "data", "fast");
    c.ok(create_volume("free", "", MIB));
    begin_move(&mut c, "free", "fast");
    let resize = Kind::ResizeVolume(ResizeVolume {
        name: "data".into(),
        size_bytes: 16 * MIB,
    });
    for kind in [
        move_to("data", "fast"),
        resize,
        detach_disk("vm1", "data"),
        attach_disk("vm1", "free"),
        create_with_disks("vm2", &["free"]),
        delete_volume("free"),
    ] {
        assert_eq!(c.refused(kind), Code::VolumeMoving);
    }
}

#[test]
fn impossible_move_is_rejected_with_a_reason() {
    let mut c = cluster();
    assert_eq!(c.refused(move_to("none", "fast")), Code::VolumeNotFound);
    assert_eq!(c.refused(move_to("data", "slow")), Code::PoolNotFound);
    for pool in ["default", "", "../fast"] {
        assert_eq!(c.refused(move_to("data", pool)), Code::InvalidArgument);
    }
    for (pools, code) in [
        (&["old"][..], Code::NoHostFits),
        (&["default", "old"], Code::ProtocolVersion),
    ] {
        c.ok(Kind::RegisterHost(HostSpec {
            pools: pools.iter().map(|pool| (*pool).to_owned()).collect(),
            ..host_spec("host1")
        }));
        assert_eq!(c.refused(move_to("data", "old")), code);
    }
    run_again(&mut c, "vm1", "host2");
    let snapshot = c.ok(take("vm1", "before")).snapshot.unwrap();
    c.ok(news(
        "host2",
        &snapshot.id,
        snapshot.epoch,
        drover_proto::v1::SnapshotUpdate::Done,
    ));
    end(&mut c, "vm1", stop);
    assert!(
        c.fault(move_to("data", "fast"))
            .message
            .contains("snapshot before of vm1")
    );
}
