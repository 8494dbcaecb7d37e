//! Tests snapshots and restores: the effects and errors of each command, and the ownership of data at each step.

use crate::common::*;
use drover_proto::Code;
use drover_proto::v1::command::Kind;
use drover_proto::v1::{
    AttachDisk, ChangeVmRequest, HostSpec, RaiseFeatureLevel, Reason, Removal, ReportSnapshotRequest,
    ResizeVolume, RestartPolicy, SetVmAvailabilityRequest, Snapshot, SnapshotPhase, SnapshotUpdate, VmDisk,
    VmPriority, VmSpec, VmState,
};
use drover_state::levels::FEATURE_LEVEL;
use drover_state::placement::select_host;
use drover_state::{State, desired, start_purpose};

const MIB: u64 = 1 << 20;

/// A cluster in which vm1 runs on host1 at epoch 1 with `data`, which it writes, and `base`, which it reads.
fn cluster() -> Cluster {
    let mut c = Cluster::new();
    for volume in ["base", "data"] {
        c.ok(create_volume(volume, "", 8 * MIB));
    }
    c.ok(create_with_disks("vm1", &["data", "base:ro"]));
    c.run("vm1", "host1");
    c
}

/// A cluster in which vm1 is stopped and has the ready snapshot `nightly` (id s1).
fn with_snapshot() -> Cluster {
    let mut c = cluster();
    c.ok(take("vm1", "nightly"));
    c.ok(news("host1", "s1", 1, SnapshotUpdate::Done));
    stopped(&mut c);
    c
}

/// Like [`with_snapshot`], at the newest feature level.
fn upgraded_with_snapshot() -> Cluster {
    let mut c = with_snapshot();
    let level = FEATURE_LEVEL;
    c.ok(Kind::RaiseFeatureLevel(RaiseFeatureLevel { level }));
    c
}

fn stopped(c: &mut Cluster) {
    c.ok(stop("vm1"));
    let (host, epoch) = (drover_state::host_of(c.vm("vm1")).to_owned(), c.epoch("vm1"));
    c.ok(report(&host, "vm1", epoch, VmState::Stopped));
}

fn phase(c: &Cluster, id: &str) -> SnapshotPhase {
    c.state
        .snapshot(id)
        .map_or(SnapshotPhase::Unspecified, Snapshot::phase)
}

fn why(c: &Cluster, id: &str) -> String {
    c.state.snapshot(id).unwrap().reason.clone().unwrap().code
}

fn removals(c: &Cluster, host: &str) -> Vec<String> {
    let name = |removal: &Removal| match removal.snapshot.as_str() {
        "" => format!("{}/{}", removal.volume, restored(removal.content_id)),
        id => id.to_owned(),
    };
    desired(&c.state, host).removals().iter().map(name).collect()
}

fn removed(c: &mut Cluster, host: &str) {
    for removal in desired(&c.state, host).removals() {
        c.ok(Kind::ReportSnapshot(ReportSnapshotRequest {
            host: host.into(),
            news: SnapshotUpdate::Removed.into(),
            removal: Some(removal),
            ..ReportSnapshotRequest::default()
        }));
    }
}

/// The restore number in a content id, or 0 if the content dates from the volume's creation.
fn restored(content: u64) -> u64 {
    if content < 1_000_000 { content } else { 0 }
}

/// A volume's restore number, and its size in MiB.
fn content(c: &Cluster, volume: &str) -> (u64, u64) {
    let volume = c.state.volume(volume).unwrap();
    (restored(volume.content_id), volume.size_bytes / MIB)
}

#[test]
fn snapshot_stays_in_the_desired_state_until_it_is_ready() {
    let mut c = cluster();
    let taken = c.ok(take("vm1", "nightly")).snapshot.unwrap();
    assert_eq!(
        (taken.id.as_str(), taken.name.as_str(), taken.pool.as_str()),
        ("s1", "nightly", "default")
    );
    let slots: Vec<u32> = taken.spec.unwrap().disks.iter().map(|disk| disk.slot).collect();
    assert_eq!(slots, [1, 2], "written down as they were counted");
    let wanted = desired(&c.state, "host1").vms.remove(0);
    assert_eq!(wanted.snapshot.unwrap().id, "s1");
    c.ok(news("host2", "s1", 1, SnapshotUpdate::Done));
    c.ok(news("host1", "s1", 2, SnapshotUpdate::Done));
    assert_eq!(phase(&c, "s1"), SnapshotPhase::Creating, "another run's word");
    c.ok(news("host1", "s1", 1, SnapshotUpdate::Done));
    let ready = c.state.snapshot("s1").unwrap();
    assert_eq!(
        (ready.phase(), ready.bytes_stored, ready.paused_us),
        (SnapshotPhase::Ready, 60, 700)
    );
    assert!(desired(&c.state, "host1").vms[0].snapshot.is_none());
    assert_eq!(State::decode(&c.state.encode()).unwrap(), c.state);
    // A late report does not change a ready snapshot.
    c.ok(news("host1", "s1", 1, SnapshotUpdate::Failed));
    assert_eq!(phase(&c, "s1"), SnapshotPhase::Ready);
    assert!(removals(&c, "host1").is_empty());
}

#[test]
fn snapshot_names_are_per_vm_and_ids_are_cluster_wide() {
    let mut c = cluster();
    c.ok(create("vm2"));
    c.run("vm2", "host2");
    c.ok(take("vm1", "nightly"));
    assert_eq!(c.refused(take("vm1", "other")), Code::SnapshotActive);
    assert_eq!(
        c.ok(take("vm2", "nightly")).snapshot.unwrap().pool,
        "default",
        "without volumes as well"
    );
    c.ok(news("host1", "s1", 1, SnapshotUpdate::Done));
    assert_eq!(c.refused(take("vm1", "nightly")), Code::SnapshotExists);
    assert_eq!(c.refused(take("vm1", "s9")), Code::InvalidArgument);
    assert_eq!(c.refused(take("vm1", "Nightly")), Code::InvalidArgument);
    assert_eq!(c.refused(take("none", "")), Code::VmNotFound);
    let unnamed = c.ok(take("vm1", "")).snapshot.unwrap();
    assert_eq!(unnamed.name, "s3");
    assert!(c.state.snapshot_of("vm1", "s3", "name").is_ok());
    assert_eq!(
        c.refused(drop_snapshot("vm1", "s2")),
        Code::SnapshotNotFound,
        "it is vm2's"
    );
}

#[test]
fn a_vm_has_a_bounded_number_of_snapshots() {
    let mut c = cluster();
    for number in 1..=64 {
        c.ok(take("vm1", ""));
        c.ok(news("host1", &format!("s{number}"), 1, SnapshotUpdate::Done));
    }
    assert_eq!(c.refused(take("vm1", "")), Code::InvalidArgument);
    c.ok(drop_snapshot("vm1", "s1"));
    removed(&mut c, "host1");
    c.ok(take("vm1", ""));
}

#[test]
fn snapshot_and_vm_changes_are_mutually_exclusive() {
    let mut c = cluster();
    c.ok(create_volume("more", "", MIB));
    let attach = || {
        Kind::AttachDisk(AttachDisk {
            vm: "vm1".into(),
            disk: Some(VmDisk {
                volume: "more".into(),
                ..VmDisk::default()
            }),
        })
    };
    let grow = || {
        Kind::ResizeVolume(ResizeVolume {
            name: "data".into(),
            size_bytes: 9 * MIB,
        })
    };
    let migration = c.ok(plan("vm1", "host2")).migration.unwrap().id;
    assert_eq!(c.refused(take("vm1", "")), Code::MigrationActive);
    c.ok(abort(&migration, "", Code::Cancelled));
    c.ok(take("vm1", ""));
    assert_eq!(c.refused(plan("vm1", "host2")), Code::SnapshotActive);
    assert_eq!(c.refused(upgrade("vm1", "host1")), Code::SnapshotActive);
    assert_eq!(c.refused(attach()), Code::SnapshotActive);
    assert_eq!(c.refused(grow()), Code::SnapshotActive);
    c.ok(drop_snapshot("vm1", "s1"));
    c.ok(attach());
    assert_eq!(
        c.refused(take("vm1", "")),
        Code::DeviceBusy,
        "it is about to get a disk"
    );
    c.ok(plan("vm1", "host2"));
}

#[test]
fn snapshot_requires_a_running_vm_on_a_host_with_the_pool() {
    let mut c = cluster();
    c.ok(report("host1", "vm1", 1, VmState::Paused));
    assert_eq!(c.refused(take("vm1", "")), Code::VmState);
    c.ok(report("host1", "vm1", 1, VmState::Running));
    let host = |change: &dyn Fn(&mut HostSpec)| {
        let mut spec = host_spec("host1");
        change(&mut spec);
        Kind::RegisterHost(spec)
    };
    c.ok(host(&|spec| spec.pools = vec!["tape".into()]));
    assert_eq!(c.refused(take("vm1", "")), Code::PoolNotFound);
    c.ok(host(&|_| {}));
    c.ok(stop("vm1"));
    assert_eq!(c.refused(take("vm1", "")), Code::VmState);
}

#[test]
fn ended_or_lost_run_fails_its_snapshot_and_partial_data_is_removed() {
    let ends: [(&str, Kind, Code); 5] = [
        (
            "fails",
            report("host1", "vm1", 1, VmState::Failed),
            Code::SnapshotFailed,
        ),
        (
            "shuts down",
            report("host1", "vm1", 1, VmState::Stopped),
            Code::VmStopped,
        ),
        ("is stopped", stop("vm1"), Code::VmStopped),
        ("its host is lost", host_down("host1"), Code::HostDown),
        (
            "its host reboots",
            host_up("host1", "boot-2"),
            Code::SnapshotFailed,
        ),
    ];
    for (what, end, code) in ends {
        let mut c = cluster();
        c.ok(take("vm1", ""));
        c.ok(end);
        assert_eq!(phase(&c, "s1"), SnapshotPhase::Failed, "{what}");
        assert_eq!(why(&c, "s1"), code.as_str(), "{what}");
        assert!(c.vm("vm1").snapshot.is_empty());
        let remover = if what == "its host is lost" {
            "host2"
        } else {
            "host1"
        };
        assert_eq!(removals(&c, remover), ["s1"], "{what}");
        assert!(removals(&c, "host3").is_empty(), "one of them is enough");
        removed(&mut c, remover);
        assert!(removals(&c, remover).is_empty());
        assert_eq!(phase(&c, "s1"), SnapshotPhase::Failed, "it is still told why");
        c.ok(drop_snapshot("vm1", "s1"));
        assert_eq!(
            phase(&c, "s1"),
            SnapshotPhase::Unspecified,
            "nothing was left to remove"
        );
    }
}

#[test]
fn deleted_snapshot_is_listed_until_a_host_removes_its_folder() {
    let mut c = cluster();
    c.ok(take("vm1", ""));
    c.ok(drop_snapshot("vm1", "s1"));
    assert!(c.vm("vm1").snapshot.is_empty(), "that ended it");
    c.ok(drop_snapshot("vm1", "s1"));
    assert_eq!(phase(&c, "s1"), SnapshotPhase::Deleting);
    c.ok(news("host1", "s1", 1, SnapshotUpdate::Done));
    assert_eq!(phase(&c, "s1"), SnapshotPhase::Deleting, "it comes too late");
    for host in ["host1", "host2", "host3"] {
        c.ok(host_down(host));
    }
    assert!(
        ["host1", "host2", "host3"]
            .iter()
            .all(|host| removals(&c, host).is_empty())
    );
    c.ok(host_up("host3", ""));
    assert_eq!(removals(&c, "host3"), ["s1"]);
    c.ok(host_up("host1", ""));
    assert_eq!(removals(&c, "host1"), ["s1"], "who made it first");
    assert!(removals(&c, "host3").is_empty());
    removed(&mut c, "host1");
    assert_eq!(phase(&c, "s1"), SnapshotPhase::Unspecified);
    assert_eq!(c.ok(create("vm2")).vm.unwrap().snapshot, "");
    assert_eq!(State::decode(&c.state.encode()).unwrap(), c.state);
}

#[test]
fn in_place_restore_switches_all_volumes_atomically_when_it_begins() {
    let mut c = with_snapshot();
    c.ok(Kind::ResizeVolume(ResizeVolume {
        name: "data".into(),
        size_bytes: 16 * MIB,
    }));
    c.ok(restore("vm1", "nightly", ""));
    assert_eq!(content(&c, "data"), (0, 16));
    assert_eq!(c.refused(start("none")), Code::VmNotFound);
    c.ok(place("vm1", "host2", 1));
    let wanted = desired(&c.state, "host2").vms.remove(0);
    let told: Vec<_> = wanted
        .volumes
        .iter()
        .map(|volume| (restored(volume.content_id), volume.size_bytes / MIB))
        .collect();
    assert_eq!(
        told,
        [(2, 8), (0, 8)],
        "what is written to is as it was; what is read is what it is"
    );
    let pending = wanted.restore.unwrap();
    assert_eq!((pending.number, pending.source.unwrap().id.as_str()), (2, "s1"));
    // Requests with the wrong host, epoch or restore number are ignored.
    for wrong in [
        begin("host1", "vm1", 2, 2),
        begin("host2", "vm1", 1, 2),
        begin("host2", "vm1", 2, 1),
    ] {
        assert!(!c.ok(wrong).current);
    }
    assert_eq!(content(&c, "data"), (0, 16));
    assert!(c.granted("host2").is_empty(), "and nothing of it may run");
    assert!(!c.ok(report("host2", "vm1", 2, VmState::Running)).current);
    assert!(c.ok(begin("host2", "vm1", 2, 2)).current);
    assert_eq!(c.granted("host2"), ["vm1@2"]);
    assert_eq!((content(&c, "data"), content(&c, "base")), ((2, 8), (0, 8)));
    assert!(desired(&c.state, "host2").vms[0].restore.is_none(), "it may run");
    assert!(c.ok(begin("host2", "vm1", 2, 2)).current, "asked again");
    assert_eq!(removals(&c, "host1"), ["data/0"]);
    assert_eq!(c.refused(delete_volume("data")), Code::VolumeInUse);
    removed(&mut c, "host1");
    assert!(removals(&c, "host1").is_empty());
    // The restore is complete, so later starts keep the data that the VM has written since.
    c.ok(report("host2", "vm1", 2, VmState::Failed));
    c.ok(start("vm1"));
    c.ok(place("vm1", "host1", 2));
    assert!(desired(&c.state, "host1").vms[0].restore.is_none());
    assert_eq!(content(&c, "data"), (2, 8));
    assert!(!c.ok(begin("host2", "vm1", 2, 2)).current, "that run is over");
    assert_eq!(State::decode(&c.state.encode()).unwrap(), c.state);
}

#[test]
fn restore_is_retried_after_an_early_failure_and_reverted_by_a_stop() {
    let mut c = with_snapshot();
    c.ok(restore("vm1", "s1", ""));
    assert_eq!(c.refused(drop_snapshot("vm1", "s1")), Code::SnapshotInUse);
    c.ok(place("vm1", "host1", 1));
    c.ok(report("host1", "vm1", 2, VmState::Failed));
    assert!(c.vm("vm1").restore.is_some());
    assert_eq!(
        c.refused(Kind::AttachDisk(AttachDisk {
            vm: "vm1".into(),
            disk: None
        })),
        Code::RestoreActive
    );
    c.ok(start("vm1"));
    c.ok(place("vm1", "host2", 2));
    assert_eq!(
        desired(&c.state, "host2").vms[0].restore.as_ref().unwrap().number,
        2
    );
    c.ok(stop("vm1"));
    assert!(!c.ok(begin("host2", "vm1", 3, 2)).current, "it is being stopped");
    c.ok(report("host2", "vm1", 3, VmState::Stopped));
    assert!(c.vm("vm1").restore.is_none());
    assert_eq!(content(&c, "data"), (0, 8));
    assert_eq!(removals(&c, "host1"), ["data/2"], "what was copied for it goes");
    c.ok(drop_snapshot("vm1", "s1"));
    c.ok(start("vm1"));
    c.ok(place("vm1", "host1", 3));
    assert_eq!(
        restored(desired(&c.state, "host1").vms[0].volumes[0].content_id),
        0
    );
}

fn set_priority(priority: VmPriority) -> Kind {
    Kind::SetVmAvailability(SetVmAvailabilityRequest {
        vm: "vm1".into(),
        priority: priority.into(),
        ..SetVmAvailabilityRequest::default()
    })
}

/// Since its snapshot, vm1 has gained memory, a high priority, the volume `more` and a NIC, and has detached `base`.
fn changed_since_snapshot() -> Cluster {
    let mut c = upgraded_with_snapshot();
    c.ok(Kind::ChangeVm(ChangeVmRequest {
        vm: "vm1".into(),
        memory_mib: 512,
        ..ChangeVmRequest::default()
    }));
    c.ok(set_priority(VmPriority::High));
    c.ok(create_volume("more", "", MIB));
    c.ok(attach_disk("vm1", "more"));
    c.ok(detach_disk("vm1", "base"));
    c.ok(create_network("lan", 0, "10.1.0.0/24"));
    c.ok(Kind::AttachNic(drover_proto::v1::AttachNic {
        vm: "vm1".into(),
        nic: Some(drover_proto::v1::VmNic {
            network: "lan".into(),
            ip: "10.1.0.9".into(),
            ..Default::default()
        }),
    }));
    c
}

#[test]
fn a_cancelled_restore_leaves_the_specification_as_it_was() {
    let mut c = changed_since_snapshot();
    let before = c.vm("vm1").spec.clone();
    let shown = c.ok(restore("vm1", "s1", "")).vm.unwrap();
    assert_eq!(
        (shown.spec.unwrap().memory_mib, shown.spec_before_restore),
        (256, None)
    );
    c.ok(stop("vm1"));
    assert_eq!(c.vm("vm1").spec, before, "cancelled before it was placed");
    for _ in 0..2 {
        c.ok(restore("vm1", "s1", ""));
        c.ok(place("vm1", "host1", c.epoch("vm1")));
        c.ok(report("host1", "vm1", c.epoch("vm1"), VmState::Failed));
    }
    c.ok(stop("vm1"));
    assert_eq!(c.vm("vm1").spec, before, "failed twice");
    c.ok(restore("vm1", "s1", ""));
    c.ok(set_priority(VmPriority::Low));
    c.ok(stop("vm1"));
    let spec = c.vm("vm1").spec.clone().unwrap();
    assert_eq!((spec.memory_mib, spec.priority()), (512, VmPriority::Low));
}

#[test]
fn a_vm_keeps_its_volumes_and_addresses_until_its_restore_begins() {
    let mut c = changed_since_snapshot();
    let number = c.ok(restore("vm1", "s1", "")).vm.unwrap().restore.unwrap().number;
    let with_address = || create_with_nics("vm3", &["lan,ip=10.1.0.9"]);
    assert_eq!(c.refused(delete_volume("more")), Code::VolumeInUse);
    assert_eq!(c.refused(create_with_disks("vm2", &["more"])), Code::VolumeInUse);
    assert_eq!(c.refused(with_address()), Code::AddressInUse);
    c.ok(place("vm1", "host1", 1));
    assert!(c.ok(begin("host1", "vm1", 2, number)).current);
    c.ok(create_with_disks("vm2", &["more"]));
    c.ok(with_address());
    stopped(&mut c);
    assert_eq!(c.vm("vm1").spec.as_ref().unwrap().memory_mib, 256);
}

#[test]
fn restore_does_not_begin_on_a_host_that_is_down() {
    let mut c = with_snapshot();
    c.ok(restore("vm1", "s1", ""));
    c.ok(place("vm1", "host1", 1));
    c.ok(host_down("host1"));
    assert!(!c.ok(begin("host1", "vm1", 2, 2)).current);
    assert_eq!(content(&c, "data"), (0, 8));
    c.ok(host_up("host1", ""));
    assert!(c.ok(begin("host1", "vm1", 2, 2)).current);
}

#[test]
fn impossible_in_place_restore_is_rejected_with_a_remedy() {
    let mut c = with_snapshot();
    assert_eq!(c.refused(restore("vm1", "other", "")), Code::SnapshotNotFound);
    c.ok(start("vm1"));
    assert_eq!(c.refused(restore("vm1", "s1", "")), Code::VmState);
    c.run("vm1", "host1");
    assert_eq!(c.refused(restore("vm1", "s1", "")), Code::VmState);
    c.ok(take("vm1", "again"));
    stopped(&mut c);
    assert_eq!(c.refused(restore("vm1", "again", "")), Code::SnapshotNotReady);
    // Read-only volumes are not in the snapshot.
    c.ok(delete("vm1"));
    c.ok(create_with_disks("vm2", &["base"]));
    c.run("vm2", "host1");
    c.ok(stop("vm2"));
    c.ok(report("host1", "vm2", 1, VmState::Stopped));
    c.ok(delete("vm2"));
    assert_eq!(c.refused(restore("vm1", "s1", "")), Code::VmNotFound);
    assert_eq!(c.refused(restore("vm1", "s1", "vm3")), Code::VolumeChanged);
}

#[test]
fn restore_does_not_overwrite_a_volume_of_another_vm() {
    let mut c = upgraded_with_snapshot();
    c.ok(Kind::DetachDisk(drover_proto::v1::DetachDisk {
        vm: "vm1".into(),
        volume: "data".into(),
    }));
    c.ok(create_with_disks("vm2", &["data"]));
    assert_eq!(c.refused(restore("vm1", "s1", "")), Code::VolumeInUse);
    c.ok(delete("vm2"));
    let refusal = c.fault(restore("vm1", "s1", ""));
    assert_eq!(refusal.code, Code::VolumeChanged, "it holds the other VM's data");
    assert!(refusal.message.contains("--as"), "{refusal}");
    c.ok(restore("vm1", "s1", "vm3"));
    c.ok(attach_disk("vm1", "data:ro"));
    assert_eq!(c.refused(restore("vm1", "s1", "")), Code::VolumeChanged);
    c.ok(detach_disk("vm1", "data"));
    c.ok(attach_disk("vm1", "data"));
    c.ok(restore("vm1", "s1", ""));
    let mut c = with_snapshot();
    c.ok(delete("vm1"));
    c.ok(delete_volume("data"));
    c.ok(create("vm1"));
    stopped(&mut c);
    assert_eq!(c.refused(restore("vm1", "s1", "")), Code::VolumeNotFound);
    c.ok(restore("vm1", "s1", "vm3"));
}

#[test]
fn restore_does_not_overwrite_a_recreated_volume() {
    let mut c = with_snapshot();
    let before = c.state.volume("data").unwrap().writer_generation;
    c.ok(Kind::DetachDisk(drover_proto::v1::DetachDisk {
        vm: "vm1".into(),
        volume: "data".into(),
    }));
    c.ok(delete_volume("data"));
    c.now_ms += 1;
    c.ok(create_volume("data", "", 8 * MIB));
    assert_eq!(c.refused(restore("vm1", "s1", "")), Code::VolumeChanged);
    // The recreated volume's writer generation is never below that of the deleted volume.
    assert!(c.state.volume("data").unwrap().writer_generation >= before);
    c.ok(create_with_disks("vm2", &["data"]));
    c.run("vm2", "host1");
    assert!(c.state.volume("data").unwrap().writer_generation > before);
}

#[test]
fn clone_gets_its_own_volumes_while_the_original_runs() {
    let mut c = cluster();
    c.ok(take("vm1", "nightly"));
    c.ok(news("host1", "s1", 1, SnapshotUpdate::Done));
    c.ok(restore("vm1", "nightly", "vm2"));
    assert_eq!(c.vm("vm1").state(), VmState::Running);
    let clone = c.vm("vm2").spec.clone().unwrap();
    let disks: Vec<_> = clone
        .disks
        .iter()
        .map(|disk| (disk.volume.as_str(), disk.serial.as_str(), disk.slot))
        .collect();
    assert_eq!(
        disks,
        [("vm2-data", "data", 1), ("base", "base", 2)],
        "the guest knows them by their serial numbers"
    );
    assert_eq!(content(&c, "vm2-data"), (2, 8));
    assert_eq!(c.refused(restore("vm1", "nightly", "vm2")), Code::VmExists);
    c.ok(place("vm2", "host2", 0));
    assert_eq!(desired(&c.state, "host2").vms[0].volumes[0].content_id, 2);
    assert!(c.ok(begin("host2", "vm2", 1, 2)).current);
    assert!(c.state.volume("vm2-data").unwrap().initialized);
    assert!(removals(&c, "host1").is_empty(), "nothing was replaced");
    assert_eq!(content(&c, "data"), (0, 8));
}

#[test]
fn unstarted_clone_survives_a_stop_and_is_deleted_with_its_volumes() {
    let mut c = with_snapshot();
    c.ok(restore("vm1", "nightly", "vm2"));
    c.ok(stop("vm2"));
    assert!(c.vm("vm2").restore.is_some(), "it is nothing else yet");
    c.ok(start("vm2"));
    c.ok(place("vm2", "host1", 0));
    c.ok(report("host1", "vm2", 1, VmState::Failed));
    c.ok(delete("vm2"));
    assert!(c.state.volume("vm2-data").is_none() && c.state.volume("data").is_some());
    assert_eq!(removals(&c, "host1"), ["vm2-data/2"]);
    c.ok(drop_snapshot("vm1", "s1"));
}

#[test]
fn a_clones_names_and_addresses_are_checked() {
    let mut c = Cluster::new();
    c.ok(create_network("lan", 0, "10.1.0.0/24"));
    c.ok(create_with_nics("vm1", &["lan"]));
    c.run("vm1", "host1");
    c.ok(take("vm1", "nightly"));
    c.ok(news("host1", "s1", 1, SnapshotUpdate::Done));
    assert_eq!(
        c.refused(restore("vm1", "nightly", "vm2")),
        Code::AddressInUse,
        "a guest keeps its addresses"
    );
    stopped(&mut c);
    c.ok(restore("vm1", "nightly", ""));
    c.ok(delete("vm1"));
    c.ok(restore("vm1", "nightly", "vm2"));
    let mut c = with_snapshot();
    c.ok(create_volume("vm2-data", "", MIB));
    assert_eq!(c.refused(restore("vm1", "nightly", "vm2")), Code::VolumeExists);
    assert_eq!(
        c.refused(restore("vm1", "nightly", &"x".repeat(60))),
        Code::InvalidArgument
    );
    assert_eq!(c.refused(restore("vm1", "nightly", "UP")), Code::InvalidArgument);
}

#[test]
fn clone_with_new_addresses_gets_replacement_nics() {
    let mut c = Cluster::new();
    c.ok(create_network("lan", 0, "10.1.0.0/24"));
    c.ok(create_with_nics("vm1", &["lan"]));
    c.run("vm1", "host1");
    c.ok(take("vm1", "nightly"));
    c.ok(news("host1", "s1", 1, SnapshotUpdate::Done));
    let original = c.vm("vm1").spec.clone().unwrap().nics.remove(0);
    c.ok(clone_anew("vm1", "nightly", "vm2"));
    let spec = c.vm("vm2").spec.clone().unwrap();
    let [remembered, own] = spec.nics.as_slice() else {
        panic!("{:?}", spec.nics)
    };
    assert_eq!(
        (&remembered.mac, remembered.unplugged, remembered.ip.as_str()),
        (&original.mac, true, "")
    );
    assert!(!own.unplugged && own.mac != original.mac && own.ip != original.ip && !own.ip.is_empty());
    assert_ne!(remembered.slot, own.slot);
    let revisions = (remembered.detach_revision, own.attach_revision);
    assert_eq!(revisions, (spec.devices_revision, spec.devices_revision));
    // The clone keeps the snapshot's NICs through any number of failed start attempts.
    c.ok(place("vm2", "host1", 0));
    c.ok(report("host1", "vm2", 1, VmState::Failed));
    c.ok(start("vm2"));
    c.ok(place("vm2", "host1", 1));
    c.ok(host_down("host1"));
    c.ok(host_up("host1", "boot-2"));
    c.ok(report("host1", "vm2", 2, VmState::Failed));
    assert_eq!(c.vm("vm2").spec.as_ref().unwrap().nics, spec.nics);
    c.ok(start("vm2"));
    // A third VM gets different addresses than the clone and the original, and the original keeps its addresses.
    let taken = |c: &Cluster| {
        let nics = ["vm1", "vm2", "vm3"].map(|vm| c.vm(vm).spec.clone().unwrap().nics);
        let plugged = nics.into_iter().flatten().filter(|nic| !nic.unplugged);
        plugged.map(|nic| (nic.mac, nic.ip)).collect::<Vec<_>>()
    };
    c.ok(create_with_nics("vm3", &["lan"]));
    let mut all = taken(&c);
    assert_eq!(all.len(), 3);
    all.sort();
    all.dedup();
    assert_eq!(all.len(), 3);
    assert_eq!(State::decode(&c.state.encode()).unwrap(), c.state);
    // An old NIC is removed when the guest releases it or the run ends.
    c.ok(place("vm2", "host1", 2));
    let number = c.vm("vm2").restore.as_ref().unwrap().number;
    c.ok(begin("host1", "vm2", 3, number));
    c.ok(report("host1", "vm2", 3, VmState::Running));
    assert_eq!(c.vm("vm2").spec.as_ref().unwrap().nics.len(), 2);
    c.ok(stop("vm2"));
    c.ok(report("host1", "vm2", 3, VmState::Stopped));
    assert_eq!(c.vm("vm2").spec.as_ref().unwrap().nics.len(), 1);
    let in_place = Kind::RestoreVm(drover_proto::v1::RestoreVm {
        vm: "vm1".into(),
        snapshot: "nightly".into(),
        new_addresses: true,
        ..Default::default()
    });
    assert_eq!(c.refused(in_place), Code::InvalidArgument);
}

#[test]
fn restored_run_is_placed_only_on_a_compatible_host() {
    let mut c = Cluster::new();
    let host = |name: &str, change: &dyn Fn(&mut HostSpec)| {
        let mut spec = host_spec(name);
        spec.cpu_features = vec!["ssse3".into(), "popcnt".into()];
        spec.device_model = 4;
        change(&mut spec);
        Kind::RegisterHost(spec)
    };
    for name in ["host1", "host2", "host3"] {
        c.ok(host(name, &|_| {}));
    }
    c.ok(create("vm1"));
    c.run("vm1", "host1");
    c.ok(take("vm1", ""));
    c.ok(news("host1", "s1", 1, SnapshotUpdate::Done));
    stopped(&mut c);
    c.ok(restore("vm1", "s1", ""));
    let place_of = |c: &Cluster| {
        let vm = c.vm("vm1");
        select_host(&c.state, vm.spec.as_ref().unwrap(), start_purpose(&c.state, vm))
            .map_err(|fault| fault.message)
    };
    c.ok(host("host1", &|spec| spec.cpu_features = vec!["popcnt".into()]));
    c.ok(host("host2", &|spec| spec.device_model = 3));
    assert_eq!(place_of(&c).unwrap(), "host3");
    c.ok(host("host3", &|spec| spec.pools = vec![]));
    let message = place_of(&c).unwrap_err();
    for part in [
        "host1: CPU features",
        "host2: supports device model 3, but snapshot s1 needs 4",
        "host3: pool \"default\" missing, which contains snapshot s1",
    ] {
        assert!(message.contains(part), "{message}");
    }
    assert_eq!(c.refused(place("vm1", "host1", 1)), Code::NoHostFits);
}

#[test]
fn restore_keeps_policy_and_pin_and_reverts_other_settings() {
    let mut c = Cluster::new();
    let mut spec = VmSpec {
        host: "host2".into(),
        ..vm_spec("vm1")
    };
    spec.set_restart(RestartPolicy::OnFailure);
    c.ok(Kind::CreateVm(drover_proto::v1::CreateVm {
        spec: Some(spec),
        start: true,
    }));
    c.run("vm1", "host2");
    c.ok(take("vm1", ""));
    c.ok(news("host2", "s1", 1, SnapshotUpdate::Done));
    stopped(&mut c);
    c.ok(restore("vm1", "s1", ""));
    let now = c.vm("vm1").spec.clone().unwrap();
    assert_eq!(
        (now.host.as_str(), now.restart()),
        ("host2", RestartPolicy::OnFailure)
    );
    assert_eq!(c.refused(place("vm1", "host1", 1)), Code::NoHostFits, "pinned");
    c.ok(restore("vm1", "s1", "vm2"));
    assert_eq!(
        c.vm("vm2").spec.as_ref().unwrap().host,
        "",
        "a clone is pinned to none"
    );
}

#[test]
fn clone_inherits_labels_from_its_source_vm_not_a_same_named_vm() {
    let mut c = Cluster::new();
    let create = |label: &str| {
        let spec = VmSpec {
            labels: vec![label.into()],
            ..vm_spec("vm1")
        };
        Kind::CreateVm(drover_proto::v1::CreateVm {
            spec: Some(spec),
            start: true,
        })
    };
    c.ok(create("team=web"));
    c.run("vm1", "host1");
    c.ok(take("vm1", ""));
    c.ok(news("host1", "s1", 1, SnapshotUpdate::Done));
    c.ok(Kind::ChangeVm(ChangeVmRequest {
        vm: "vm1".into(),
        set_labels: vec!["team=ops".into()],
        ..ChangeVmRequest::default()
    }));
    let labels = |c: &Cluster, vm: &str| c.vm(vm).spec.clone().unwrap().labels;
    c.ok(restore("vm1", "s1", "vm2"));
    assert_eq!(
        labels(&c, "vm2"),
        ["team=ops"],
        "it was given to another team since"
    );
    stopped(&mut c);
    c.ok(delete("vm1"));
    c.ok(create("team=db"));
    c.ok(restore("vm1", "s1", "vm3"));
    assert_eq!(labels(&c, "vm3"), ["team=web"], "as the deleted VM had them");
}

#[test]
fn failure_reason_from_a_host_is_truncated() {
    let mut c = cluster();
    c.ok(take("vm1", ""));
    let Kind::ReportSnapshot(mut failed) = news("host1", "s1", 1, SnapshotUpdate::Failed) else {
        unreachable!()
    };
    failed.reason = Some(Reason {
        code: "made_up".into(),
        message: "x".repeat(100_000),
        details: Vec::new(),
    });
    c.ok(Kind::ReportSnapshot(failed));
    let reason = c.state.snapshot("s1").unwrap().reason.clone().unwrap();
    assert_eq!((reason.code.as_str(), reason.message.len()), ("internal", 4_096));
}

#[test]
fn snapshot_blocks_resize_of_its_read_only_volume() {
    let resize = |name: &str, mib: u64| {
        Kind::ResizeVolume(ResizeVolume {
            name: name.into(),
            size_bytes: mib * MIB,
        })
    };
    let mut c = upgraded_with_snapshot();
    assert_eq!(c.refused(resize("base", 9)), Code::VolumeInUse);
    c.ok(resize("base", 8));
    c.ok(resize("data", 9));
    c.ok(Kind::DeleteSnapshot(drover_proto::v1::DeleteSnapshot {
        vm: "vm1".into(),
        name: "nightly".into(),
    }));
    c.ok(resize("base", 9));
    // Older feature levels accept the resize, because logs of released versions contain such entries.
    with_snapshot().ok(resize("base", 9));
}
