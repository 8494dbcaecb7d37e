//! Drains, host removals and cluster shutdowns while a restore fills a host's local pool.

use drover_proto::Code;
use drover_proto::v1::command::Kind;
use drover_proto::v1::{BackupSource, Drain, DrainPhase, OnStuck, ShutdownPhase};
use drover_state::levels::ALL_CONFLICTS;
use drover_state::limits::SHUTDOWN_MS;
use drover_state::{cluster_shutdown, drain_steps};

use crate::backups::support::{add_store, backed_up, end_job, halt, operation, restore_as, restore_backup};
use crate::common::*;
use crate::hosts::drains::ended;
use crate::operations::conflict_samples::{able_host, cluster_at, message};
use crate::operations::steps::settle;

/// Operation o2 restores vm2 into the pool `own` of host3.
fn restoring(level: u32) -> (Cluster, BackupSource) {
    let mut c = cluster_at(level, |_| ());
    let mut host = able_host("host3");
    host.pools.push("own".into());
    c.ok(Kind::RegisterHost(host));
    c.ok(add_store(|_, _| ()));
    let source = backed_up(&mut c, "vm1");
    halt(&mut c, "vm1");
    c.ok(restore_backup(&source, |asked| {
        (asked.new_name, asked.pool) = ("vm2".into(), "own".into())
    }));
    (c, source)
}

fn drain_with_data() -> Kind {
    Kind::DrainHost(message!(DrainHostRequest, name: "host3", with_data: true))
}

fn advanced(c: &mut Cluster) -> Drain {
    while let Some(kind) = drain_steps::plan(&c.state, c.now_ms).pop() {
        c.ok(kind);
    }
    c.state.host("host3").unwrap().drain.clone().unwrap()
}

#[test]
fn a_drain_waits_for_a_restore_and_then_moves_its_volumes() {
    let (mut c, _) = restoring(ALL_CONFLICTS);
    c.ok(drain_with_data());
    assert!(
        advanced(&mut c)
            .data_obstacle
            .unwrap()
            .reason
            .unwrap()
            .message
            .contains("o2")
    );
    assert_eq!(c.refused(ended("host3")), Code::OperationConflict);
    end_job(&mut c, None);
    assert_eq!(advanced(&mut c).phase(), DrainPhase::Moving);
    settle(&mut c);
    assert_eq!(advanced(&mut c).phase(), DrainPhase::Empty);
    assert_ne!(c.state.volume("vm2-data").unwrap().pool, "own");
}

/// A user drains host3 during the restore, and vm3 cannot migrate from there.
fn draining_with_stuck_vm(level: u32) -> Cluster {
    let (mut c, _) = restoring(level);
    c.ok(create("vm3"));
    c.run("vm3", "host3");
    for host in ["host1", "host2"] {
        c.ok(Kind::CordonHost(message!(CordonHostRequest, name: host)));
    }
    c.ok(Kind::DrainHost(
        message!(DrainHostRequest, name: "host3", on_stuck: OnStuck::Stop),
    ));
    advanced(&mut c);
    c.now_ms += drain_steps::STUCK_AFTER_MS;
    c
}

#[test]
fn host_shutdown_during_a_users_drain_does_not_wait_for_operations() {
    for (level, requester) in [(3, "user/test"), (ALL_CONFLICTS, "host/host3")] {
        let mut c = draining_with_stuck_vm(level);
        assert_eq!(advanced(&mut c).vms[0].stopped, level < ALL_CONFLICTS);
        let leave = Kind::DrainHost(message!(DrainHostRequest, name: "host3"));
        let command = message!(Command, now_ms: c.now_ms, caller: "host/host3", kind: leave);
        drover_state::into_result(drover_state::apply(&mut c.state, &command).0).unwrap();
        let drain = advanced(&mut c);
        assert!(drain.vms[0].stopped);
        assert_eq!(drain.requested_by, requester);
    }
}

#[test]
fn a_drain_clears_its_obstacle_when_the_operations_end() {
    let mut c = draining_with_stuck_vm(ALL_CONFLICTS);
    assert!(advanced(&mut c).data_obstacle.is_some());
    end_job(&mut c, None);
    let drain = advanced(&mut c);
    assert_eq!((drain.phase(), drain.data_obstacle), (DrainPhase::Moving, None));
}

#[test]
fn a_drain_names_the_restore_at_its_deadline() {
    let (mut c, _) = restoring(ALL_CONFLICTS);
    c.ok(drain_with_data());
    c.now_ms = advanced(&mut c).deadline_ms;
    assert!(advanced(&mut c).reason.unwrap().message.contains("o2"));
}

#[test]
fn a_restore_that_a_drain_has_stopped_does_not_replace_the_disks() {
    let mut c = cluster_at(ALL_CONFLICTS, |_| ());
    c.ok(take("vm1", "memory"));
    settle(&mut c);
    halt(&mut c, "vm1");
    let (epoch, content) = (c.epoch("vm1"), c.state.volume("data").unwrap().content_id);
    c.ok(restore("vm1", "memory", ""));
    let number = c.vm("vm1").restore.as_ref().unwrap().number;
    c.ok(place("vm1", "host1", epoch));
    c.ok(Kind::DrainHost(message!(DrainHostRequest, name: "host1")));
    c.ok(Kind::NoteDrain(
        message!(NoteDrain, host: "host1", vm: "vm1", stops: true),
    ));
    c.ok(begin("host1", "vm1", epoch + 1, number));
    assert_eq!(c.state.volume("data").unwrap().content_id, content);
}

#[test]
fn level_3_neither_waits_for_a_restore_nor_refuses_the_removal() {
    let (mut c, _) = restoring(3);
    c.ok(drain_with_data());
    assert_eq!(advanced(&mut c).phase(), DrainPhase::Empty);
    c.ok(Kind::RemoveHost(message!(RemoveHostRequest, name: "host3")));
}

#[test]
fn a_restore_prevents_the_removal_of_its_host_until_the_host_is_lost() {
    let (mut c, _) = restoring(ALL_CONFLICTS);
    let remove = Kind::RemoveHost(message!(RemoveHostRequest, name: "host3"));
    assert!(c.fault(remove.clone()).message.contains("o2"));
    c.ok(host_down("host3"));
    c.ok(remove);
}

#[test]
fn a_new_vm_is_not_restored_onto_a_cordoned_host() {
    let (mut c, mut source) = restoring(ALL_CONFLICTS);
    source.vm.as_mut().unwrap().volumes[0].pool = "own".into();
    c.ok(Kind::CordonHost(message!(CordonHostRequest, name: "host3")));
    let id = c.ok(restore_as(&source, "vm3")).operation;
    settle(&mut c);
    assert_eq!(
        operation(&c, &id).notes.pop().unwrap().message,
        "volumes in another pool: vm3-data in default"
    );
}

#[test]
fn cluster_shutdown_waits_for_a_restore_until_the_guest_timeout() {
    let (mut c, _) = restoring(ALL_CONFLICTS);
    let advance = Kind::AdvanceShutdown(message!(AdvanceShutdown));
    c.ok(Kind::ShutdownCluster(message!(ShutdownClusterRequest)));
    c.ok(advance.clone());
    let shown = cluster_shutdown::progress(&c.state).unwrap();
    assert_eq!(
        (shown.phase(), shown.operations),
        (ShutdownPhase::Stopping, vec!["o2".to_owned()])
    );

    let mut late = c.clone();
    late.now_ms += SHUTDOWN_MS;
    assert!(late.events_of(advance.clone())[0].ends_with("interrupts these operations: o2"));
    end_job(&mut c, None);
    assert!(c.events_of(advance)[0].ends_with("can be powered off"));
}
