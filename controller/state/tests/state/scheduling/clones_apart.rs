//! Tests that clones with an anti-affinity rule start on different hosts, although their volumes are local.

use std::collections::BTreeSet;

use drover_proto::v1::command::Kind;
use drover_proto::v1::{HostSpec, PlacementRuleKind, SnapshotUpdate};
use drover_state::host_of;

use crate::access::publications::publish;
use crate::backups::support::{
    MIB, add_store, backed_up, backup_jobs, halt, job_ended, plan_after, restore_as,
};
use crate::common::*;
use crate::operations::conflict_samples::{able_host, message};
use crate::operations::steps::clone_vm;
use crate::recovery::restore::formed;
use crate::storage::disk_snapshots::disks_restored;
use crate::storage::transfers::snapshot_copied;

/// vm1 runs on host1 with a local volume. It is in an anti-affinity group.
fn cluster() -> Cluster {
    let mut c = formed("prod", 1_000);
    for host in ["host1", "host2", "host3"] {
        c.ok(Kind::RegisterHost(HostSpec {
            pools: vec![format!("local-{host}")],
            local_pool: format!("local-{host}"),
            ..able_host(host)
        }));
    }
    c.ok(create_volume("data", "local-host1", MIB));
    c.ok(create_with_disks("vm1", &["data"]));
    let rule = message!(PlacementRule, kind: PlacementRuleKind::AntiAffinity, name: "web");
    c.ok(update("vm1", |change| change.rules = vec![rule]));
    c.run("vm1", "host1");
    c
}

/// Reports that the hosts have taken and moved all snapshots, and copied all disks from them.
fn copy_data(c: &mut Cluster) {
    for taken in c.state.clone().snapshots() {
        c.ok(news(&taken.host, &taken.id, taken.epoch, SnapshotUpdate::Done));
    }
    for moved in c
        .state
        .clone()
        .snapshots()
        .filter(|snapshot| snapshot.moving.is_some())
    {
        c.ok(snapshot_copied("host1", moved, None));
    }
    for restore in c.state.clone().vms().flat_map(|vm| &vm.restore) {
        if restore.disks_only {
            c.ok(disks_restored(restore, SnapshotUpdate::Done));
        }
    }
}

/// Starts the VMs, and returns the number of their hosts.
fn hosts_of(c: &mut Cluster, vms: &[&str]) -> usize {
    for vm in vms {
        if !c.vm(vm).desired_running {
            c.ok(start(vm));
        }
    }
    let lines = c.serve_queue(&[]);
    assert!(lines.iter().all(|line| line.contains('@')), "{lines:?}");
    BTreeSet::from_iter(vms.iter().map(|vm| host_of(c.vm(vm)))).len()
}

#[test]
fn simultaneous_clones_of_a_template_get_a_host_each() {
    for team in ["", "team=web"] {
        let mut c = cluster();
        halt(&mut c, "vm1");
        c.ok(publish("vm/vm1", &[]));
        for name in ["a", "b", "c"] {
            c.ok(Kind::CloneVm(
                message!(CloneVmRequest, vm: "vm1", clone: name, team: team),
            ));
        }
        copy_data(&mut c);
        assert_eq!(hosts_of(&mut c, &["a", "b", "c"]), 3, "{team}");
    }
}

#[test]
fn clone_of_a_running_vm_starts_on_another_host() {
    let mut c = cluster();
    c.ok(clone_vm("vm1", "a"));
    copy_data(&mut c);
    assert_eq!(hosts_of(&mut c, &["vm1", "a"]), 2);
}

#[test]
fn new_vms_from_one_backup_get_a_host_each() {
    let mut c = cluster();
    c.ok(add_store(|_, _| ()));
    let source = backed_up(&mut c, "vm1");
    for name in ["a", "b"] {
        c.ok(restore_as(&source, name));
    }
    while let Some(job) = backup_jobs(&c.state).pop() {
        c.ok(job_ended(&job, None));
        plan_after(&mut c, 1_000);
    }
    assert_eq!(hosts_of(&mut c, &["vm1", "a", "b"]), 3);
}
