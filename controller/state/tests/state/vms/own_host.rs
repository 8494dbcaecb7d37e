//! Tests the restart policy `auto`, and the VMs that restart only on their own host and therefore need no lease.

use drover_proto::Code;
use drover_proto::pool_mark::local_pool_name;
use drover_proto::v1::command::Kind;
use drover_proto::v1::{
    CreateVolume, FailoverObstacle, HostSpec, MigrationPhase, NoteControllers, RaiseFeatureLevel,
    ReportVmRequest, RestartPolicy, SnapshotUpdate, VmState, Volume,
};
use drover_state::levels::OWN_HOST_RESTARTS;
use drover_state::{grants, may_restart, needs_failover, vms_staying_down, vms_without_failover};

use crate::common::*;
use crate::hosts::leases::{confirm_off, set};
use crate::storage::volume_moves::move_to;

const LOCAL: &str = "local-host1";
const SHARED: &str = "default";
const BYTES: u64 = 8 << 20;

fn cluster_at(level: u32) -> Cluster {
    let mut c = Cluster::new();
    c.ok(Kind::RaiseFeatureLevel(RaiseFeatureLevel { level }));
    for host in ["host1", "host2", "host3"] {
        c.ok(Kind::RegisterHost(HostSpec {
            pools: vec![SHARED.into(), local_pool_name(host)],
            local_pool: local_pool_name(host),
            installation: "first".into(),
            supports_volume_moves: true,
            ..host_spec(host)
        }));
    }
    c
}

fn run_with(c: &mut Cluster, vm: &str, restart: RestartPolicy, disks: &[&str]) {
    let Kind::CreateVm(mut create) = create_with_disks(vm, disks) else {
        unreachable!()
    };
    create.spec.as_mut().unwrap().set_restart(restart);
    c.ok(Kind::CreateVm(create));
    c.run(vm, "host1");
}

/// vm1 runs on host1, and writes to the volume `data` in `pool`.
fn running(restart: RestartPolicy, pool: &str) -> Cluster {
    let mut c = cluster_at(OWN_HOST_RESTARTS);
    c.ok(create_volume("data", pool, BYTES));
    run_with(&mut c, "vm1", restart, &["data"]);
    c
}

fn move_data(c: &mut Cluster, pool: &str) {
    c.ok(move_to("data", pool));
    let id = c.vm("vm1").migration.clone();
    c.ok(advance(&id, MigrationPhase::Preparing, ""));
    c.ok(advance(&id, MigrationPhase::PreCopy, "local"));
    let Kind::CommitHandover(mut request) = commit(&id, "host1", "vm1", c.epoch("vm1") + 1) else {
        unreachable!()
    };
    request.stored_disks = 1;
    c.ok(Kind::CommitHandover(request));
    c.ok(finish(&id, 10));
    assert_eq!(c.state.volume("data").unwrap().pool, pool);
}

fn confirm_lease(c: &mut Cluster, lease_revision: u64) {
    let Kind::ReportVm(report) = report("host1", "vm1", c.epoch("vm1"), VmState::Running) else {
        unreachable!()
    };
    c.ok(Kind::ReportVm(ReportVmRequest {
        lease_revision,
        ..report
    }));
}

fn vital_machine(has_vital_machine: bool) -> Kind {
    Kind::NoteControllers(NoteControllers {
        addresses: Vec::new(),
        has_vital_machine,
    })
}

/// Whether vm1 would start elsewhere if host1 were lost now.
fn would_fail_over(c: &Cluster) -> bool {
    let mut later = c.clone();
    later.ok(host_down("host1"));
    needs_failover(&later.state, later.vm("vm1"))
}

fn is_granted_without_lease(c: &Cluster) -> bool {
    grants(&c.state, "host1")[0].restarts_without_lease
}

fn staying_down(c: &Cluster) -> Vec<(FailoverObstacle, Vec<String>)> {
    let groups = vms_staying_down(&c.state, &[]).into_iter();
    groups.map(|group| (group.obstacle(), group.names)).collect()
}

#[test]
fn local_volume_removes_the_lease() {
    for restart in [RestartPolicy::OnFailure, RestartPolicy::Auto] {
        let local = running(restart, LOCAL);
        assert_eq!(local.vm("vm1").own_host_only(), FailoverObstacle::LocalVolume);
        assert!(is_granted_without_lease(&local) && !would_fail_over(&local));

        let shared = running(restart, SHARED);
        assert!(!is_granted_without_lease(&shared) && would_fail_over(&shared));
        assert_eq!(staying_down(&shared), []);

        let mut reader = cluster_at(OWN_HOST_RESTARTS);
        reader.ok(create_volume("data", LOCAL, BYTES));
        run_with(&mut reader, "vm1", restart, &["data:ro"]);
        assert_eq!(is_granted_without_lease(&reader), restart == RestartPolicy::Auto);
    }
}

#[test]
fn auto_vm_has_no_lease_while_it_is_pinned() {
    let mut c = running(RestartPolicy::Auto, SHARED);
    c.ok(update("vm1", |vm| vm.host = Some("host1".into())));
    assert_eq!(c.vm("vm1").own_host_only(), FailoverObstacle::Pinned);
    assert!(is_granted_without_lease(&c));
    assert_eq!(vms_without_failover(&c.state), None);
    c.ok(update("vm1", |vm| vm.host = Some(String::new())));
    assert!(!is_granted_without_lease(&c) && !would_fail_over(&c));
    let revision = c.vm("vm1").lease_revision;
    confirm_lease(&mut c, revision);
    assert!(would_fail_over(&c));
}

#[test]
fn guest_whose_older_vmm_keeps_its_lease_is_shut_down_before_the_quorum_ends() {
    for (version, needs_quorum) in [("0.3.0+bd33f0e", 1), ("0.4.0", 0)] {
        let mut c = running(RestartPolicy::OnFailure, LOCAL);
        let Kind::ReportVm(mut report) = report("host1", "vm1", 1, VmState::Running) else {
            unreachable!()
        };
        version.clone_into(&mut report.vmm.get_or_insert_default().version);
        c.ok(Kind::ReportVm(report));
        assert_eq!(c.state.vms_needing_quorum().count(), needs_quorum);
    }
}

#[test]
fn vm_without_a_lease_restarts_after_a_crash_and_after_its_hosts_reboot() {
    let mut crashed = running(RestartPolicy::Auto, LOCAL);
    let mut rebooted = crashed.clone();
    crashed.ok(report_failure("host1", "vm1", 1, Code::GuestPanicked));
    rebooted.reboot_host("host1");
    for mut c in [crashed, rebooted] {
        if c.vm("vm1").state() == VmState::Failed {
            assert!(may_restart(&c.state, c.vm("vm1")));
            c.ok(pending("vm1", "restart"));
        }
        assert_eq!(c.serve_queue(&[]), ["vm1@host1"]);
    }
}

#[test]
fn failover_after_a_move_to_shared_storage_waits_for_the_current_lease() {
    let mut c = running(RestartPolicy::Auto, LOCAL);
    move_data(&mut c, SHARED);
    assert!(!is_granted_without_lease(&c) && !would_fail_over(&c));
    assert_eq!(staying_down(&c)[0].0, FailoverObstacle::LeaseUnconfirmed);

    let earlier = c.vm("vm1").lease_revision;
    move_data(&mut c, LOCAL);
    assert!(is_granted_without_lease(&c));
    move_data(&mut c, SHARED);
    confirm_lease(&mut c, earlier);
    assert!(!would_fail_over(&c), "a later grant has removed that lease");
    confirm_lease(&mut c, earlier + 2);
    assert!(would_fail_over(&c));
}

#[test]
fn auto_vm_becomes_highly_available_when_no_machine_is_vital() {
    let mut c = cluster_at(OWN_HOST_RESTARTS);
    c.ok(vital_machine(true));
    run_with(&mut c, "vm1", RestartPolicy::Auto, &[]);
    run_with(&mut c, "vm2", RestartPolicy::OnFailure, &[]);
    assert_eq!(
        staying_down(&c),
        [(FailoverObstacle::ControllerMachine, vec!["vm1".into()])]
    );
    assert!(is_granted_without_lease(&c) && !c.vm("vm2").without_lease);

    c.ok(vital_machine(false));
    assert!(!would_fail_over(&c));
    let revision = c.vm("vm1").lease_revision;
    confirm_lease(&mut c, revision);
    assert!(would_fail_over(&c));
}

#[test]
fn nbd_writer_fails_over_only_on_request() {
    let mut c = cluster_at(OWN_HOST_RESTARTS);
    let volume = Some(Volume {
        name: "data".into(),
        export: "nbd://10.0.0.5:10809/data".into(),
        size_bytes: BYTES,
        ..Volume::default()
    });
    c.ok(Kind::CreateVolume(CreateVolume { volume }));
    run_with(&mut c, "vm1", RestartPolicy::Auto, &["data"]);
    assert_eq!(c.vm("vm1").own_host_only(), FailoverObstacle::NbdExport);
    let changed = c.ok(set("vm1", RestartPolicy::OnFailure)).vm.unwrap();
    assert_eq!(changed.own_host_only(), FailoverObstacle::Unspecified);
    confirm_lease(&mut c, changed.lease_revision);
    assert!(would_fail_over(&c));
}

#[test]
fn existing_vm_drops_its_useless_lease_with_the_feature_level() {
    let mut c = cluster_at(OWN_HOST_RESTARTS - 1);
    c.ok(create_volume("data", LOCAL, BYTES));
    run_with(&mut c, "vm1", RestartPolicy::OnFailure, &["data"]);
    assert!(!c.vm("vm1").without_lease);
    assert_eq!(c.refused(set("vm1", RestartPolicy::Auto)), Code::InvalidArgument);
    let level = OWN_HOST_RESTARTS;
    c.ok(Kind::RaiseFeatureLevel(RaiseFeatureLevel { level }));
    assert!(is_granted_without_lease(&c));
    let is_unleased_on_older_vmms = grants(&c.state, "host1")[0].without_lease;
    assert!(
        !is_unleased_on_older_vmms,
        "they would not restart a crashed guest"
    );
}

#[test]
fn restore_in_place_on_a_lost_host_needs_the_confirmation() {
    let mut c = running(RestartPolicy::OnFailure, LOCAL);
    let snapshot = c.ok(take("vm1", "nightly")).snapshot.unwrap();
    c.ok(news("host1", &snapshot.id, snapshot.epoch, SnapshotUpdate::Done));
    c.ok(host_down("host1"));
    c.ok(stop("vm1"));
    let why = c.fault(restore("vm1", "nightly", "")).message;
    assert!(why.contains("ctl host confirm-off host1"), "{why}");
    c.ok(confirm_off("host1"));
    assert_eq!(c.vm("vm1").state(), VmState::Stopped);
}

#[test]
fn clone_inherits_the_policy() {
    for restart in [RestartPolicy::Auto, RestartPolicy::Never] {
        let mut c = running(restart, SHARED);
        let snapshot = c.ok(take("vm1", "nightly")).snapshot.unwrap();
        c.ok(news("host1", &snapshot.id, snapshot.epoch, SnapshotUpdate::Done));
        c.ok(restore("vm1", "nightly", "copy"));
        assert_eq!(c.vm("copy").spec.as_ref().unwrap().restart(), restart);
    }
}

#[test]
fn local_disk_under_the_default_policy_is_counted_but_raises_no_alert() {
    let mut c = running(RestartPolicy::Auto, LOCAL);
    run_with(&mut c, "vm2", RestartPolicy::Never, &[]);
    run_with(&mut c, "vm3", RestartPolicy::Auto, &[]);
    let expected = [
        (FailoverObstacle::LocalVolume, vec!["vm1".into()]),
        (FailoverObstacle::RestartNever, vec!["vm2".into()]),
    ];
    assert_eq!(staying_down(&c), expected);
    assert_eq!(vms_without_failover(&c.state), None);
    c.ok(set("vm1", RestartPolicy::OnFailure));
    assert!(vms_without_failover(&c.state).is_some());

    let groups = vms_staying_down(&c.state, &["host1".into()]);
    assert_eq!(groups[2].obstacle(), FailoverObstacle::NoQuorum);
}
