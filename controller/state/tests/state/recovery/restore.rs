//! Tests recovery of a new cluster from a backup that is older than the state of its hosts.

use crate::common::*;
use crate::operations::conflict_samples::message;
use drover_proto::Code;
use drover_proto::v1::command::Kind;
use drover_proto::v1::{
    AdoptHost, ConfirmHostOffRequest, EndRecoveryRequest, HostRuns, HostState, InitCluster, Migration,
    MigrationPhase, RaiseFeatureLevel, RestoreClusterRequest, UpdateHost, VmDesired, VmRef, VmRun, VmSpec,
    VmState, Volume,
};
use drover_state::levels::FEATURE_LEVEL;
use drover_state::limits::RESTORE_GAP;
use drover_state::{State, desired, grants};

/// The chunk size for uploading a backup, in bytes.
const PIECE: usize = 1_000;

pub fn formed(id: &str, now_ms: u64) -> Cluster {
    formed_at_level(id, now_ms, FEATURE_LEVEL)
}

pub fn formed_at_level(id: &str, now_ms: u64, level: u32) -> Cluster {
    let mut c = Cluster {
        state: State::default(),
        now_ms,
    };
    c.ok(Kind::InitCluster(InitCluster {
        cluster_id: id.into(),
        settings: None,
    }));
    c.ok(Kind::RaiseFeatureLevel(RaiseFeatureLevel { level }));
    c
}

pub fn pieces(backup: &State) -> Vec<Kind> {
    let bytes = backup.encode();
    let piece = |(number, data): (usize, &[u8])| {
        Kind::RestoreCluster(RestoreClusterRequest {
            data: data.to_vec(),
            offset: (number * PIECE) as u64,
            total: bytes.len() as u64,
            ..RestoreClusterRequest::default()
        })
    };
    bytes.chunks(PIECE).enumerate().map(piece).collect()
}

#[test]
fn maximum_size_backup_is_accepted_from_feature_level_2() {
    for (level, total, is_accepted) in [
        (1, 128 << 20, true),
        (1, (128 << 20) + 1, false),
        (2, drover_proto::BACKUP_BYTES_MAX, true),
        (2, drover_proto::BACKUP_BYTES_MAX + 1, false),
    ] {
        let piece = RestoreClusterRequest {
            data: vec![0],
            total: total as u64,
            ..RestoreClusterRequest::default()
        };
        let mut state = State::default();
        let kinds = [
            Kind::InitCluster(InitCluster {
                cluster_id: "prod".into(),
                settings: None,
            }),
            Kind::RaiseFeatureLevel(RaiseFeatureLevel { level }),
            Kind::RestoreCluster(piece),
        ];
        let [_, _, answer] = kinds.map(|kind| {
            let command = drover_proto::v1::Command {
                kind: Some(kind),
                ..Default::default()
            };
            drover_state::apply(&mut state, &command).0
        });
        assert_eq!(
            answer.error.is_none(),
            is_accepted,
            "{level}, {total}: {answer:?}"
        );
    }
}

/// A new cluster restored from a backup of three hosts with one VM each.
fn restored() -> Cluster {
    let mut old = formed("prod", 1_000);
    for host in ["host1", "host2", "host3"] {
        old.ok(Kind::RegisterHost(host_spec(host)));
    }
    for (vm, host) in [("vm1", "host1"), ("vm2", "host2"), ("vm3", "host3")] {
        old.ok(create(vm));
        old.run(vm, host);
    }
    let mut c = formed("prod", 5_000);
    for piece in pieces(&old.state) {
        c.ok(piece);
    }
    assert_eq!(c.state.lineage().formed_ms, old.state.lineage().formed_ms);
    assert!(c.state.lineage().restores > 0);
    c
}

fn run(vm: &str, epoch: u64) -> VmRun {
    VmRun {
        vm: vm.into(),
        epoch,
        ..VmRun::default()
    }
}

pub fn says(host: &str, runs: Vec<VmRun>, highest: &[(&str, u64)]) -> Kind {
    let seen = |vm: &str, epoch| VmRef {
        vm: vm.into(),
        epoch,
        ..VmRef::default()
    };
    Kind::AdoptHost(AdoptHost {
        spec: Some(host_spec(host)),
        all: runs.iter().map(|run| seen(&run.vm, run.epoch)).collect(),
        runs: Some(HostRuns {
            vms: runs,
            highest: highest.iter().map(|(vm, epoch)| seen(vm, *epoch)).collect(),
            ..HostRuns::default()
        }),
        last: true,
        known_boot_id: None,
    })
}

/// Ends the recovery with the final confirmation.
pub fn confirm_restore() -> Kind {
    Kind::EndRecovery(EndRecoveryRequest {
        machines_off: true,
        ..EndRecoveryRequest::default()
    })
}

pub fn is_on(c: &Cluster, vm: &str, host: &str, epoch: u64) {
    let placement = c.vm(vm).placement.clone().expect("it was placed");
    assert_eq!(
        (c.vm(vm).state(), placement.host.as_str(), placement.epoch),
        (VmState::Running, host, epoch),
        "{vm}"
    );
}

#[test]
fn lease_revision_increases_across_repeated_cluster_restores() {
    let backup = restored().state;
    let revision_after_restore = |now_ms| {
        let mut c = formed("prod", now_ms);
        for piece in pieces(&backup) {
            c.ok(piece);
        }
        c.ok(says("host1", vec![run("vm1", 1)], &[]));
        c.vm("vm1").lease_revision
    };
    assert!(revision_after_restore(20_000) > revision_after_restore(10_000) + RESTORE_GAP);
}

#[test]
fn registration_is_rejected_if_a_backup_was_restored_meanwhile() {
    let mut c = restored();
    for host in ["host1", "host4"] {
        let registration = Kind::UpdateHost(UpdateHost {
            spec: Some(host_spec(host)),
            known_boot_id: String::new(),
        });
        assert_eq!(c.refused(registration.clone()), Code::HostNotFound);
        assert!(c.state.awaits_report_of(host));
        c.ok(says(host, Vec::new(), &[]));
        c.ok(registration);
    }
}

#[test]
fn host_reports_override_the_vm_placement_in_the_backup() {
    let mut c = restored();
    assert!(c.state.hosts().all(|host| host.state() == HostState::Down));
    assert_eq!(c.refused(stop("vm1")), Code::Recovering);
    assert_eq!(c.refused(create("vm9")), Code::Recovering);

    // vm2 has moved to host1 since, and vm4 was created there, with a volume.
    let told = VmDesired {
        spec: Some(VmSpec {
            name: "vm4".into(),
            ..vm_spec("vm4")
        }),
        volumes: vec![Volume {
            name: "data".into(),
            size_bytes: 1 << 20,
            initialized: true,
            ..Volume::default()
        }],
        optional_cpu_features: vec!["pcid".into()],
        ..VmDesired::default()
    };
    let created = VmRun {
        desired: Some(told),
        ..run("vm4", 3)
    };
    c.ok(says("host2", Vec::new(), &[("vm2", 1)]));
    c.ok(says("host1", vec![run("vm1", 1), run("vm2", 2), created], &[]));
    for (vm, epoch) in [("vm1", 1), ("vm2", 2), ("vm4", 3)] {
        is_on(&c, vm, "host1", epoch);
    }
    assert!(c.state.volume("data").is_some_and(|volume| volume.initialized));
    assert_eq!(c.vm("vm4").optional_cpu_features, ["pcid"], "its guest sees it");
    // No grants yet: host3 may have a later run of any of these VMs.
    assert!(c.granted("host1").is_empty());
    assert_eq!(c.state.recovery().expect("it recovers").hosts, ["host3"]);
    assert!(c.state.awaits_report_of("host3") && !c.state.awaits_report_of("host1"));
    assert_eq!(c.vm("vm3").state(), VmState::Unknown);
    assert!(grants(&c.state, "host3").is_empty());

    // vm3 has ended meanwhile.
    c.ok(says("host3", Vec::new(), &[("vm3", 7)]));
    assert_eq!(c.vm("vm3").state(), VmState::Failed);
    assert!(desired(&c.state, "host3").vms.is_empty());
    c.ok(confirm_restore());
    is_on(&c, "vm1", "host1", 1);
    assert_eq!(c.granted("host1"), ["vm1@1", "vm2@2", "vm4@3"]);
    c.ok(start("vm3"));
    c.ok(place("vm3", "host2", c.epoch("vm3")));
    assert!(
        c.epoch("vm3") > 8,
        "host3 has seen epochs that the backup does not know"
    );
    let again = State::decode(&c.state.encode()).expect("it was encoded");
    assert_eq!(again, c.state);
}

#[test]
fn later_run_wins_when_two_hosts_report_the_same_vm() {
    for late_first in [false, true] {
        let mut c = restored();
        let mut hosts = [("host1", 1), ("host2", 4)];
        if late_first {
            hosts.reverse();
        }
        for (host, epoch) in hosts {
            c.ok(says(host, vec![run("vm1", epoch)], &[]));
        }
        is_on(&c, "vm1", "host2", 4);
        assert!(desired(&c.state, "host1").vms.iter().all(|told| told.vm != "vm1"));
    }
}

#[test]
fn host_confirmed_off_does_not_regain_its_vm_when_it_returns() {
    let mut c = restored();
    c.ok(says("host1", vec![run("vm1", 1)], &[]));
    c.ok(says("host2", vec![run("vm2", 1)], &[]));
    let confirm = ConfirmHostOffRequest {
        name: "host3".into(),
        ..ConfirmHostOffRequest::default()
    };
    c.ok(Kind::ConfirmHostOff(confirm));
    assert!(c.state.recovery().expect("it recovers").hosts.is_empty());
    c.ok(confirm_restore());
    c.ok(start("vm3"));
    c.ok(place("vm3", "host1", c.epoch("vm3")));
    let epoch = c.epoch("vm3");
    c.ok(report("host1", "vm3", epoch, VmState::Running));
    // host3 was not off after all.
    c.ok(says("host3", vec![run("vm3", 1)], &[]));
    is_on(&c, "vm3", "host1", epoch);
    assert!(desired(&c.state, "host3").vms.is_empty());
}

#[test]
fn late_host_keeps_its_vms_unless_they_were_started_elsewhere() {
    let mut c = restored();
    for host in ["host1", "host2", "host3"] {
        c.ok(says(host, Vec::new(), &[]));
    }
    c.ok(confirm_restore());
    c.ok(start("vm2"));
    c.ok(place("vm2", "host2", c.epoch("vm2")));
    let epoch = c.epoch("vm2");
    // host2 has already reported, so a repeated report does not end the runs that began since.
    c.ok(says("host2", Vec::new(), &[]));
    assert_eq!(c.vm("vm2").state(), VmState::Starting);
    c.ok(report("host2", "vm2", epoch, VmState::Running));
    // vm1 and vm2 had moved to host4 after the backup.
    c.ok(says("host4", vec![run("vm1", 2), run("vm2", 2)], &[]));
    is_on(&c, "vm1", "host4", 2);
    is_on(&c, "vm2", "host2", epoch);
}

#[test]
fn source_receives_an_abort_for_a_migration_missing_from_the_backup() {
    let mut c = restored();
    let migration = Migration {
        id: "m30".into(),
        vm: "vm1".into(),
        from: "host1".into(),
        to: "host2".into(),
        epoch: 2,
        phase: MigrationPhase::PreCopy.into(),
        ..Migration::default()
    };
    let told = VmDesired {
        spec: Some(vm_spec("vm1")),
        migration: Some(migration),
        ..VmDesired::default()
    };
    let paused = VmRun {
        desired: Some(told),
        ..run("vm1", 1)
    };
    c.ok(says("host1", vec![paused], &[]));
    c.ok(says("host2", vec![run("vm2", 1)], &[]));
    c.ok(says("host3", vec![run("vm3", 1)], &[]));
    c.ok(confirm_restore());
    let desired = desired(&c.state, "host1");
    let read = desired.vms[0].migration.as_ref().expect("it is told of it");
    assert_eq!((read.id.as_str(), read.phase()), ("m30", MigrationPhase::Aborted));
}

#[test]
fn host_reports_cannot_exceed_the_state_limits() {
    let mut c = restored();
    let absurd = vec![run("vm1", u64::MAX), run("../x", 1), run("vm9", 1)];
    c.ok(says("host1", absurd, &[("vm2", u64::MAX), ("", 1)]));
    c.ok(confirm_restore());
    let again = State::decode(&c.state.encode()).expect("it was encoded");
    assert_eq!(again, c.state);
    assert!(again.vm("vm9").is_none() && again.vm("vm2").is_some_and(|vm| vm.epoch_floor < 10_000));
}

#[test]
fn invalid_foreign_or_out_of_order_backup_upload_changes_nothing() {
    let old = formed("other", 1_000);
    let mut c = formed("prod", 5_000);
    let before = c.state.clone();
    let mut first = pieces(&old.state);
    let last = first.pop().expect("there is one");
    for piece in first {
        c.ok(piece);
    }
    assert_eq!(c.refused(last), Code::InvalidArgument);
    let piece = |data: &[u8], offset, total| {
        Kind::RestoreCluster(RestoreClusterRequest {
            data: data.to_vec(),
            offset,
            total,
            ..RestoreClusterRequest::default()
        })
    };
    assert_eq!(c.refused(piece(b"x", 9, 10)), Code::InvalidArgument);
    assert_eq!(c.refused(piece(b"x", 0, 0)), Code::InvalidArgument);
    assert_eq!(c.refused(piece(b"\xff\xff", 0, 2)), Code::InvalidArgument);
    assert_eq!(without_audit(&c.state), without_audit(&before));
    c.ok(Kind::RegisterHost(host_spec("host1")));
    c.ok(create("vm1"));
    assert_eq!(c.refused(piece(b"x", 0, 10)), Code::ClusterInUse);
}

#[test]
fn below_level_2_writer_generations_rise_by_a_fixed_gap() {
    let mut old = formed_at_level("prod", 1_000, 1);
    old.ok(Kind::RegisterHost(host_spec("host1")));
    old.ok(create_volume("data", "default", 64 << 20));
    let mut c = formed_at_level("prod", 5_000, 1);
    for piece in pieces(&old.state) {
        c.ok(piece);
    }
    let generation = |state: &State| state.volume("data").unwrap().writer_generation;
    assert_eq!(generation(&c.state), generation(&old.state) + RESTORE_GAP);
}

#[test]
fn restore_keeps_the_feature_level_hold_only_if_the_levels_match() {
    for (level, is_held) in [(2, true), (FEATURE_LEVEL, false)] {
        let mut lost = formed_at_level("prod", 1_000, 2);
        lost.ok(Kind::CreateUser(drover_proto::feature_hold::hold(String::new())));
        let mut c = formed_at_level("prod", 2_000, level);
        for piece in pieces(&lost.state) {
            c.ok(piece);
        }
        assert_eq!(c.state.user(drover_proto::feature_hold::USER).is_some(), is_held);
    }
}

#[test]
fn restore_drops_the_tokens_of_the_feature_level_hold_with_it() {
    let mut hold = drover_proto::feature_hold::hold(String::new());
    hold.user.as_mut().unwrap().disabled = false;
    let mut lost = formed_at_level("prod", 1_000, 4);
    lost.ok(Kind::CreateUser(hold));
    let token = message!(Token, user: drover_proto::feature_hold::USER, secret_hash: vec![7_u8; 32]);
    lost.ok(Kind::CreateToken(message!(CreateToken, token: token)));
    let mut c = formed_at_level("prod", 2_000, FEATURE_LEVEL);
    for piece in pieces(&lost.state) {
        c.ok(piece);
    }
    let id = &drover_state::access::list_tokens(&lost.state, "")[0].id;
    assert_eq!(c.state.token(id), None);
}

#[test]
fn maximum_host_timeout_exceeds_maximum_lease_at_level_2() {
    let state = formed_at_level("prod", 1_000, 2).state;
    assert!(state.host_timeout_ms_max() > drover_state::limits::LEASE_MS_MAX);
}
