//! VMM upgrades in the log. An upgrade is a migration between two VMMs on one host, and follows the same rules.

use crate::common::*;
use drover_proto::Code;
use drover_proto::v1::command::Kind;
use drover_proto::v1::{
    AdvanceMigration, CommitHandoverRequest, MigrationOptions, MigrationPhase, PlanMigration,
    RaiseFeatureLevel, VmDevices, VmRole, VmState, VmmBuild,
};
use drover_state::levels::{KVM_CPUS, OLD_VMMS};
use drover_state::placement::{Purpose, select_host};
use drover_state::preflight::preflight;
use drover_state::{State, desired};

/// Plans an upgrade, advances it until the target listens, and returns its id.
fn upgrading(c: &mut Cluster, vm: &str, host: &str) -> String {
    let id = c.ok(upgrade(vm, host)).migration.unwrap().id;
    c.ok(advance(&id, MigrationPhase::Preparing, ""));
    c.ok(advance(&id, MigrationPhase::PreCopy, "local"));
    id
}

#[test]
fn upgrade_passes_the_migration_phases_and_raises_the_epoch_in_place() {
    let mut c = Cluster::running();
    let id = c.ok(upgrade("vm1", "host1")).migration.unwrap().id;
    assert_eq!(desired(&c.state, "host1").vms.len(), 1, "only planned");
    c.ok(advance(&id, MigrationPhase::Preparing, ""));
    let both: Vec<_> = desired(&c.state, "host1")
        .vms
        .iter()
        .map(|vm| (vm.role(), vm.epoch, vm.migration.clone().unwrap().id))
        .collect();
    assert_eq!(
        both,
        [(VmRole::Run, 1, id.clone()), (VmRole::Incoming, 2, id.clone())]
    );
    c.ok(advance(&id, MigrationPhase::PreCopy, "local"));
    assert_eq!(c.granted("host1"), ["vm1@1"]);
    let received = VmmBuild {
        version: "0.2.0".into(),
        build: "b2".into(),
    };
    let committed = CommitHandoverRequest {
        host: "host1".into(),
        migration: id.clone(),
        vm: "vm1".into(),
        epoch: 2,
        vmm: Some(received.clone()),
        ..CommitHandoverRequest::default()
    };
    assert!(c.ok(Kind::CommitHandover(committed)).current);
    assert_eq!(c.granted("host1"), ["vm1@2"]);
    assert_eq!(c.vm("vm1").vmm, Some(received));
    let only = &desired(&c.state, "host1").vms;
    assert_eq!(only.len(), 1, "the old VMM is not desired any more");
    assert_eq!(
        (only[0].epoch, only[0].started_by_migration.as_str()),
        (2, id.as_str())
    );
    c.ok(finish(&id, 5));
    assert_eq!(c.phase(&id), MigrationPhase::Done);
    let restored = State::decode(&c.state.encode()).unwrap();
    assert_eq!(restored, c.state);
}

#[test]
fn an_upgrade_to_a_lower_device_model_is_refused() {
    let mut c = Cluster::running();
    c.ok(Kind::RaiseFeatureLevel(RaiseFeatureLevel { level: KVM_CPUS }));
    let Kind::ReportVm(mut running) = report("host1", "vm1", 1, VmState::Running) else {
        unreachable!()
    };
    running.devices = Some(VmDevices {
        device_model: 11,
        ..VmDevices::default()
    });
    c.ok(Kind::ReportVm(running));
    let fault = c.apply(upgrade("vm1", "host1")).unwrap_err();
    assert!(fault.message.contains("needs 11"), "{fault}");
}

#[test]
fn no_vm_migrates_to_a_host_whose_vmm_is_too_old() {
    let mut c = Cluster::running();
    let mut old = host_spec("host2");
    old.vmm.as_mut().unwrap().version = "0.2.0+f381987".into();
    c.ok(Kind::RegisterHost(old));
    let target = |c: &Cluster| select_host(&c.state, &vm_spec("vm1"), Purpose::Migrate { from: "host1" });
    assert_eq!(target(&c).unwrap(), "host2");
    c.ok(Kind::RaiseFeatureLevel(RaiseFeatureLevel { level: OLD_VMMS }));
    assert_eq!(target(&c).unwrap(), "host3");
}

#[test]
fn upgrade_commit_and_abort_are_mutually_exclusive() {
    let mut c = Cluster::running();
    let first = upgrading(&mut c, "vm1", "host1");
    c.ok(abort(&first, "host1", Code::TargetFailed));
    assert!(!c.ok(commit(&first, "host1", "vm1", 2)).current);
    assert_eq!(c.granted("host1"), ["vm1@1"]);
    let second = upgrading(&mut c, "vm1", "host1");
    c.ok(commit(&second, "host1", "vm1", 2));
    assert_eq!(
        c.refused(abort(&second, "host1", Code::TargetFailed)),
        Code::MigrationEnded
    );
    assert_eq!(c.granted("host1"), ["vm1@2"]);
    assert!(c.ok(commit(&second, "host1", "vm1", 2)).current, "asked again");
}

#[test]
fn memory_is_counted_once_on_a_host_where_two_vmms_share_it() {
    let mut c = Cluster::new();
    let Kind::CreateVm(mut large) = create("vm1") else {
        unreachable!()
    };
    large.spec.as_mut().unwrap().memory_mib = HOST_MEMORY_MIB;
    c.ok(Kind::CreateVm(large));
    c.run("vm1", "host1");
    let used = |c: &Cluster| c.state.usage("host1");
    let before = used(&c);
    let id = upgrading(&mut c, "vm1", "host1");
    assert_eq!(used(&c), before, "the host is full, and an upgrade needs nothing");
    c.ok(commit(&id, "host1", "vm1", 2));
    assert_eq!(used(&c), before);
    c.ok(finish(&id, 5));
    assert_eq!(used(&c), before);
}

#[test]
fn invalid_upgrade_requests_return_their_error_codes() {
    let mut c = Cluster::running();
    assert_eq!(c.refused(upgrade("vm9", "host1")), Code::VmNotFound);
    assert_eq!(c.refused(upgrade("vm1", "host2")), Code::InvalidArgument);
    assert_eq!(
        c.refused(plan("vm1", "host1")),
        Code::SameHost,
        "not asked for by its name"
    );
    let about_pages = [
        MigrationOptions {
            streams: 2,
            ..MigrationOptions::default()
        },
        MigrationOptions {
            bandwidth_mib_s: 9,
            ..MigrationOptions::default()
        },
        MigrationOptions {
            plaintext: true,
            ..MigrationOptions::default()
        },
        MigrationOptions {
            max_throttle_percent: 9,
            ..MigrationOptions::default()
        },
    ];
    for options in about_pages {
        let request = PlanMigration {
            vm: "vm1".into(),
            to: "host1".into(),
            options: Some(options),
            upgrade: true,
            ..PlanMigration::default()
        };
        assert_eq!(c.refused(Kind::PlanMigration(request)), Code::InvalidArgument);
    }
    c.ok(create("vm2"));
    assert_eq!(
        c.refused(upgrade("vm2", "")),
        Code::VmState,
        "it waits for a host"
    );
    let moving = c.copying("vm1", "host2");
    assert_eq!(c.refused(upgrade("vm1", "host1")), Code::MigrationActive);
    c.ok(abort(&moving, "", Code::Cancelled));
    c.ok(upgrade("vm1", "host1"));
    assert_eq!(c.refused(plan("vm1", "host2")), Code::MigrationActive);
    c.ok(stop("vm1"));
    assert_eq!(c.refused(upgrade("vm1", "host1")), Code::VmState);
}

#[test]
fn preflight_rejects_an_agent_or_vmm_without_upgrade_support() {
    let mut c = Cluster::running();
    let plan = PlanMigration {
        vm: "vm1".into(),
        to: "host1".into(),
        upgrade: true,
        ..PlanMigration::default()
    };
    let found = preflight(&c.state, &plan).unwrap();
    assert_eq!(found.refusal(), None);
    let mut old = host_spec("host1");
    old.vmm = None;
    c.ok(Kind::RegisterHost(old));
    assert_eq!(c.refused(upgrade("vm1", "host1")), Code::VmmStartFailed);
    c.ok(Kind::RegisterHost(host_spec("host1")));
    c.ok(stop("vm1"));
    c.ok(report("host1", "vm1", 1, VmState::Stopped));
    c.ok(start("vm1"));
    c.ok(place("vm1", "host1", 1));
    let Kind::ReportVm(mut silent) = report("host1", "vm1", 2, VmState::Running) else {
        unreachable!()
    };
    silent.vmm = None;
    c.ok(Kind::ReportVm(silent));
    assert_eq!(c.vm("vm1").vmm, None, "nothing is left of the run before");
    assert_eq!(c.refused(upgrade("vm1", "host1")), Code::ProtocolVersion);
    c.ok(report("host1", "vm1", 2, VmState::Running));
    c.ok(upgrade("vm1", "host1"));
}

#[test]
fn target_address_type_must_match_the_migration_kind() {
    let mut c = Cluster::running();
    let id = c.ok(upgrade("vm1", "host1")).migration.unwrap().id;
    c.ok(advance(&id, MigrationPhase::Preparing, ""));
    for addr in ["127.0.0.1:9000", "local:/tmp/x", ""] {
        let wrong = AdvanceMigration {
            id: id.clone(),
            phase: MigrationPhase::PreCopy.into(),
            target_addr: addr.into(),
        };
        assert_eq!(
            c.refused(Kind::AdvanceMigration(wrong)),
            Code::InvalidArgument,
            "{addr}"
        );
    }
    c.ok(abort(&id, "", Code::Cancelled));
    let moving = c.ok(plan("vm1", "host2")).migration.unwrap().id;
    c.ok(advance(&moving, MigrationPhase::Preparing, ""));
    assert_eq!(
        c.refused(advance(&moving, MigrationPhase::PreCopy, "local")),
        Code::InvalidArgument
    );
}

#[test]
fn upgrade_cannot_commit_on_a_host_that_is_down() {
    let mut c = Cluster::running();
    let id = upgrading(&mut c, "vm1", "host1");
    c.ok(host_down("host1"));
    assert_eq!(c.refused(commit(&id, "host1", "vm1", 2)), Code::HostDown);
    c.ok(abort(&id, "", Code::TargetDown));
    c.ok(host_up("host1", ""));
    assert_eq!(c.granted("host1"), ["vm1@1"], "the old VMM goes on");
}

#[test]
fn upgrade_request_repeated_after_a_move_returns_the_original_response() {
    let mut c = Cluster::running();
    let first = c.apply_as("r1", upgrade("vm1", "host1")).unwrap();
    c.ok(abort("m1", "", Code::Cancelled));
    let moving = c.copying("vm1", "host2");
    c.ok(commit(&moving, "host2", "vm1", 2));
    assert_eq!(c.apply_as("r1", upgrade("vm1", "host2")).unwrap(), first);
}
