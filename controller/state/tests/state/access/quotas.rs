//! Tests quotas of teams. vm1 has the label `team=web`, 1 vCPU, 256 MiB of memory and the volume `data` of 1 MiB.

use drover_proto::Code;
use drover_proto::v1::command::Kind;
use drover_proto::v1::{
    CreateVm, DeleteQuotaRequest, ResizeVolume, SetQuotaRequest, SnapshotUpdate, VmSpec, VmState,
};

use crate::common::{
    Cluster, attach_disk, create, create_volume, delete_volume, detach_disk, drop_snapshot, news, report,
    restore, start, stop, take, update, vm_spec,
};
use crate::operations::steps::{by_ada, clone_vm, with_team};
use crate::recovery::restore::{formed, formed_at_level, pieces};

const MIB: u64 = 1 << 20;

pub fn quota([vcpus, memory_mib, storage_mib]: [u64; 3]) -> Kind {
    Kind::SetQuota(SetQuotaRequest {
        request_id: String::new(),
        label: "team=web".into(),
        vcpus: Some(vcpus),
        memory_mib: Some(memory_mib),
        storage_mib: Some(storage_mib),
    })
}

pub fn used(c: &Cluster) -> [u64; 3] {
    let used = c.state.quotas_with_usage(|_| true)[0].used.unwrap();
    [used.vcpus, used.memory_mib, used.storage_mib]
}

fn create_of_team(name: &str) -> Kind {
    let spec = VmSpec {
        labels: vec!["team=web".into()],
        ..vm_spec(name)
    };
    Kind::CreateVm(CreateVm {
        spec: Some(spec),
        start: false,
    })
}

fn stop_vm1(c: &mut Cluster) {
    c.ok(stop("vm1"));
    c.ok(report("host1", "vm1", 1, VmState::Stopped));
}

fn take_snapshot(c: &mut Cluster) {
    let id = c.ok(take("vm1", "before")).snapshot.unwrap().id;
    c.ok(news("host1", &id, 1, SnapshotUpdate::Done));
}

#[test]
fn requests_that_exceed_quota_are_rejected() {
    let (mut c, token) = with_team();
    take_snapshot(&mut c);
    c.ok(create_of_team("idle"));
    c.ok(create("other"));
    c.ok(quota([2, 512, 258]));
    assert_eq!(used(&c), [2, 512, 258]);
    let growths = [
        create_of_team("vm2"),
        update("idle", |change| change.vcpus = 2),
        update("idle", |change| change.memory_mib = 257),
        update("other", |change| change.set_labels = vec!["team=web".into()]),
        Kind::ResizeVolume(ResizeVolume {
            name: "data".into(),
            size_bytes: 2 * MIB,
        }),
        attach_disk("idle", "spare"),
        take("vm1", "again"),
        restore("vm1", "before", "vm2"),
        clone_vm("vm1", "vm2"),
    ];
    let delete = || {
        Kind::DeleteQuota(DeleteQuotaRequest {
            request_id: String::new(),
            label: "team=web".into(),
        })
    };
    let mut unlimited = c.clone();
    unlimited.ok(delete());
    assert_eq!(unlimited.refused(delete()), Code::QuotaNotFound);
    for kind in growths {
        assert_eq!(c.refused(kind.clone()), Code::QuotaExceeded, "{kind:?}");
        unlimited.clone().ok(kind);
    }
    let fault = by_ada(&mut c, &token, create_volume("new", "", 2 * MIB)).unwrap_err();
    assert_eq!(
        fault.message,
        "the quota of team=web is 258 MiB of storage, its usage is 258 MiB of storage, and this request needs another 2 MiB of storage; \
         delete volumes or snapshots, or ask an administrator to raise the limit with `ctl quota set team=web --storage`"
    );
    c.ok(drop_snapshot("vm1", "before"));
    by_ada(&mut c, &token, create_volume("new", "", 257 * MIB)).unwrap();
}

#[test]
fn exceeded_quota_blocks_only_requests_that_increase_usage() {
    let (mut c, token) = with_team();
    c.ok(quota([1, 64, 0]));
    stop_vm1(&mut c);
    c.ok(update("vm1", |change| change.memory_mib = 128));
    c.ok(attach_disk("vm1", "spare"));
    assert_eq!(used(&c), [1, 128, 2]);
    by_ada(&mut c, &token, detach_disk("vm1", "spare")).unwrap();
    assert_eq!(used(&c), [1, 128, 2], "the team keeps the volume");
    by_ada(&mut c, &token, delete_volume("spare")).unwrap();
    assert_eq!(used(&c), [1, 128, 1]);
    assert_eq!(
        c.refused(update("vm1", |change| change.memory_mib = 129)),
        Code::QuotaExceeded
    );
    c.ok(start("vm1"));
    c.run("vm1", "host1");
}

#[test]
fn clone_needs_quota_for_its_temporary_snapshot() {
    let (mut c, _) = with_team();
    c.ok(quota([0, 0, 258]));
    let fault = c.fault(clone_vm("vm1", "vm2"));
    assert!(fault.message.contains("needs another 258 MiB"), "{fault}");
    c.ok(quota([0, 0, 259]));
    c.ok(clone_vm("vm1", "vm2"));
}

#[test]
fn pending_restore_keeps_the_quota_needed_to_cancel_it() {
    let (mut c, _) = with_team();
    take_snapshot(&mut c);
    stop_vm1(&mut c);
    c.ok(update("vm1", |change| change.memory_mib = 512));
    c.ok(quota([0, 512, 0]));
    c.ok(restore("vm1", "before", ""));
    assert_eq!(c.refused(create_of_team("vm2")), Code::QuotaExceeded);
    c.ok(stop("vm1"));
    assert_eq!(used(&c)[1], 512);
}

#[test]
fn an_exceeded_quota_survives_a_restore_of_the_cluster() {
    let (mut old, _) = with_team();
    old.ok(quota([1, 64, 0]));
    let mut new = formed("prod", old.now_ms);
    new.ok(quota([1, 32, 0]));
    for piece in pieces(&old.state) {
        new.ok(piece);
    }
    assert_eq!(
        new.state.quotas_with_usage(|_| true),
        old.state.quotas_with_usage(|_| true)
    );
}

#[test]
fn quotas_need_feature_level_3() {
    let mut c = formed_at_level("prod", 1_000, 2);
    assert_eq!(c.refused(quota([1, 0, 0])), Code::ProtocolVersion);
}
