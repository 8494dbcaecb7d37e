//! Tests drains that list or move a host's data, and the removal of a host with data. `retirement` tests random states.

use drover_proto::Code;
use drover_proto::v1::command::Kind;
use drover_proto::v1::{
    CordonHostRequest, CreateVolume, DrainPhase, JoinedMachine, OperationState, RemoveHostRequest,
    UseJoinToken, VmState, Volume,
};
use drover_state::limits::RESET_INTERVAL_MS;
use drover_state::{drain, host_of};

use crate::access::join_tokens::join_token;
use crate::common::*;
use crate::hosts::drains::{drain_host, ended};
use crate::operations::steps::cancel;
use crate::recovery::restore::formed_at_level;
use crate::world::{BYTES, Pools, World, drain_with_data, remove_host1};

/// A cluster in which vm1 runs on host1 with the local volumes `root` and `data`, and has the snapshot `nightly`, s1.
pub fn running() -> World {
    let mut w = World::new(Pools::None, 0);
    for volume in ["root", "data"] {
        w.c.ok(create_volume(volume, "local-host1", BYTES));
    }
    w.c.ok(create_with_disks("vm1", &["root", "data"]));
    w.rounds(2);
    w.c.ok(take("vm1", "nightly"));
    w.round();
    w
}

pub fn stopped() -> World {
    let mut w = running();
    w.c.ok(stop("vm1"));
    w.round();
    w
}

pub fn pools(w: &World) -> [&str; 3] {
    let snapshot = w.c.state.snapshot("s1").unwrap();
    [w.pool_of("root"), w.pool_of("data"), snapshot.pool.as_str()]
}

#[test]
fn drain_and_its_plan_list_the_data_left_on_the_host() {
    let mut w = running();
    let planned = drain::plan(&w.c.state, "host1").unwrap().data;
    let names: Vec<&str> = planned.iter().map(|item| item.description.as_str()).collect();
    assert_eq!(names, ["snapshot nightly of vm1"]);
    w.c.ok(drain_host("host1"));
    assert_eq!(w.finish_drain(|_| {}), None);
    let record = w.c.state.host("host1").unwrap().drain.clone().unwrap();
    assert_eq!(record.remaining_data, "snapshot nightly of vm1");
}

#[test]
fn drain_moves_stopped_vm_and_snapshot_to_planned_host() {
    let mut w = stopped();
    let mut spec = w.c.state.host("host2").unwrap().spec.clone().unwrap();
    spec.images.retain(|image| image.name != "probe");
    w.c.ok(Kind::RegisterHost(spec));
    let planned = drain::plan_as(&w.c.state, "host1", true).unwrap().data;
    let targets: Vec<&str> = planned.iter().map(|item| item.to_pool.as_str()).collect();
    assert_eq!(targets, ["local-host3"; 3]);
    w.c.ok(drain_with_data());
    assert_eq!(w.c.refused(ended("host1")), Code::VmState);
    assert_eq!(w.finish_drain(|_| {}), None);
    assert_eq!(pools(&w), ["local-host3"; 3]);
}

#[test]
fn data_goes_to_another_host_if_its_copies_keep_failing() {
    let mut w = stopped();
    w.full_pool = "local-host2";
    w.c.ok(drain_with_data());
    assert_eq!(w.finish_drain(|_| {}), None);
    assert_eq!(pools(&w), ["local-host3"; 3]);
}

#[test]
fn cancelling_a_drain_cancels_its_moves() {
    let mut w = stopped();
    w.c.ok(create_volume("spare", "local-host1", BYTES));
    w.c.ok(drain_with_data());
    w.step_drains();
    let active = w.c.state.operations(true).into_iter();
    let mut moves: Vec<_> = active.map(|found| found.record(&w.c.state, &|_| None)).collect();
    moves.retain(|record| record.parent == "drain-host1");
    assert_eq!(
        moves.len(),
        1,
        "the two volumes of vm1 are all that may move at once"
    );
    w.c.ok(cancel("drain-host1"));
    w.round();
    for record in moves {
        let now =
            w.c.state
                .operation(&record.id)
                .unwrap()
                .record(&w.c.state, &|_| None);
        assert_eq!(now.state(), OperationState::Cancelled);
    }
    assert_eq!((w.phase(), pools(&w)), (DrainPhase::Aborted, ["local-host1"; 3]));
}

#[test]
fn guest_that_reboots_during_a_drain_ends_up_running_on_another_host() {
    for uptime_ms in [0, RESET_INTERVAL_MS] {
        let mut w = running();
        w.c.now_ms += uptime_ms;
        w.c.ok(drain_host("host1"));
        w.step_drains();
        let epoch = w.c.epoch("vm1");
        w.c.ok(report_failure("host1", "vm1", epoch, Code::GuestReset));
        assert_eq!(w.finish_drain(|_| {}), None);
        let vm = w.c.vm("vm1");
        assert_eq!((vm.state(), host_of(vm)), (VmState::Running, "host2"));
    }
}

#[test]
fn a_cordoned_host_gets_new_volumes_only_on_request() {
    let mut w = running();
    let cordon = |host: &str| {
        Kind::CordonHost(CordonHostRequest {
            name: host.into(),
            ..CordonHostRequest::default()
        })
    };
    let from_image = |pool: &str| {
        let volume = Some(Volume {
            name: "new".into(),
            pool: pool.into(),
            image: "debian".into(),
            ..Volume::default()
        });
        Kind::CreateVolume(CreateVolume { volume })
    };
    w.c.ok(cordon("host1"));
    w.c.ok(restore("vm1", "nightly", "vm2"));
    assert_eq!(w.pool_of("vm2-root"), "local-host2");
    for host in ["host2", "host3"] {
        w.c.ok(cordon(host));
    }
    assert_eq!(w.c.refused(from_image("")), Code::NoHostFits);
    w.c.ok(from_image("local-host1"));
}

#[test]
fn vm_with_lost_disks_starts_once_each_is_replaced_or_detached() {
    let mut w = stopped();
    w.c.ok(host_down("host1"));
    let fault = w.c.fault(remove_host1(false));
    for part in [
        "volume data, volume root, snapshot nightly of vm1",
        "--keep-record",
        "--abandon-data",
    ] {
        assert!(fault.message.contains(part), "{fault}");
    }
    w.c.ok(remove_host1(true));
    w.c.ok(create_volume("root", "local-host2", BYTES));
    w.c.ok(attach_disk("vm1", "root"));
    let fault = w.c.fault(start("vm1"));
    assert!(fault.message.contains("`ctl vm detach-disk vm1 data`"), "{fault}");
    w.c.ok(detach_disk("vm1", "data"));
    w.c.ok(start("vm1"));
}

#[test]
fn a_reinstalled_host_joins_again_and_keeps_its_data() {
    let mut w = stopped();
    let keep_record = Kind::RemoveHost(RemoveHostRequest {
        name: "host1".into(),
        keep_record: true,
        ..RemoveHostRequest::default()
    });
    let join = |w: &mut World, secret: &str| {
        let token = w.c.ok(join_token(secret, 1)).join_token.unwrap();
        w.c.apply(Kind::UseJoinToken(UseJoinToken {
            id: token.id,
            machine: Some(JoinedMachine {
                name: "host1".into(),
                keys_hash: vec![1],
            }),
            controller: None,
        }))
    };
    assert_eq!(w.c.refused(keep_record.clone()), Code::HostUp);
    w.c.ok(host_down("host1"));
    let fault = join(&mut w, "first").unwrap_err();
    assert!(
        fault.message.contains("`ctl host remove host1 --keep-record`"),
        "{fault}"
    );
    w.c.ok(keep_record);
    assert!(w.c.state.removed_ms("host1").is_some());
    join(&mut w, "second").unwrap();
    w.c.ok(host_up("host1", "boot-2"));
    w.c.ok(start("vm1"));
    w.rounds(2);
    assert_eq!(
        (w.c.vm("vm1").state(), pools(&w)),
        (VmState::Running, ["local-host1"; 3])
    );
}

#[test]
fn moving_and_abandoning_data_need_feature_level_3() {
    let mut c = formed_at_level("prod", 1_000, 2);
    c.ok(Kind::RegisterHost(host_spec("host1")));
    for kind in [drain_with_data(), remove_host1(true)] {
        assert_eq!(drover_state::levels::level_of(&kind), 3);
        assert_eq!(c.refused(kind), Code::ProtocolVersion);
    }
}
