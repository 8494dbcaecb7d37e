//! Tests disk attach and detach, the power button and volume resizes: the VM's specification after each step.

use crate::common::*;
use drover_proto::Code;
use drover_proto::v1::command::Kind;
use drover_proto::v1::{
    AttachDisk, DetachDisk, RaiseFeatureLevel, ReportVmRequest, ResizeVolume, ShutdownVm, VmDevice,
    VmDeviceState, VmDevices, VmDisk, VmState,
};
use drover_state::levels::FEATURE_LEVEL;
use drover_state::{State, desired};

const MIB: u64 = 1 << 20;

fn attach(vm: &str, volume: &str) -> Kind {
    Kind::AttachDisk(AttachDisk {
        vm: vm.into(),
        disk: Some(VmDisk {
            volume: volume.into(),
            ..VmDisk::default()
        }),
    })
}

fn detach(vm: &str, volume: &str) -> Kind {
    Kind::DetachDisk(DetachDisk {
        vm: vm.into(),
        volume: volume.into(),
    })
}

fn shutdown(vm: &str) -> Kind {
    Kind::ShutdownVm(ShutdownVm {
        name: vm.into(),
        force_after_ms: 0,
    })
}

fn resize(volume: &str, size_bytes: u64) -> Kind {
    Kind::ResizeVolume(ResizeVolume {
        name: volume.into(),
        size_bytes,
    })
}

/// A device report: the VMM of `vm` has these volumes, by slot, and has received the device `revision`.
pub fn has(c: &Cluster, vm: &str, revision: u64, disks: &[(u32, &str)]) -> Kind {
    let device = |&(slot, volume): &(u32, &str)| VmDevice {
        slot,
        volume: volume.into(),
        state: VmDeviceState::Attached.into(),
        ..VmDevice::default()
    };
    Kind::ReportVm(ReportVmRequest {
        host: "host1".into(),
        vm: vm.into(),
        epoch: c.epoch(vm),
        state: VmState::Running.into(),
        devices: Some(VmDevices {
            devices: disks.iter().map(device).collect(),
            revision,
            ..VmDevices::default()
        }),
        ..ReportVmRequest::default()
    })
}

/// A cluster in which vm1 runs on host1 with the volumes a and b. The volumes c and d are unattached.
fn cluster() -> Cluster {
    let mut c = Cluster::new();
    for volume in ["a", "b", "c", "d"] {
        c.ok(create_volume(volume, "", 8 * MIB));
    }
    c.ok(create_with_disks("vm1", &["a", "b"]));
    c.run("vm1", "host1");
    c
}

fn disks(c: &Cluster) -> Vec<(String, u32)> {
    let disks = &c.vm("vm1").spec.as_ref().unwrap().disks;
    disks
        .iter()
        .map(|disk| (disk.volume.clone(), disk.slot))
        .collect()
}

fn slots(c: &Cluster, want: &[(&str, u32)]) {
    let want: Vec<(String, u32)> = want
        .iter()
        .map(|(volume, slot)| ((*volume).to_owned(), *slot))
        .collect();
    assert_eq!(disks(c), want);
}

#[test]
fn attach_stores_implicit_slots_and_uses_the_lowest_free_slot() {
    let mut c = cluster();
    slots(&c, &[("a", 0), ("b", 0)]);
    c.ok(attach("vm1", "c"));
    slots(&c, &[("a", 1), ("b", 2), ("c", 3)]);
    assert!(c.state.volume("a").unwrap().initialized && !c.state.volume("c").unwrap().initialized);
    // A running report does not initialize a hot-plugged volume, whose file may not exist yet.
    c.ok(report("host1", "vm1", c.epoch("vm1"), VmState::Running));
    assert!(!c.state.volume("c").unwrap().initialized);
    c.ok(has(&c, "vm1", 1, &[(1, "a"), (2, "b"), (3, "c")]));
    assert!(c.state.volume("c").unwrap().initialized);
    c.ok(detach("vm1", "a"));
    c.ok(has(&c, "vm1", 2, &[(2, "b"), (3, "c")]));
    c.ok(attach("vm1", "d"));
    slots(&c, &[("b", 2), ("c", 3), ("d", 1)]);
    let wanted = desired(&c.state, "host1").vms.remove(0);
    assert_eq!(wanted.spec.unwrap().devices_revision, 3);
    assert_eq!(wanted.volumes.len(), 3);
    assert_eq!(State::decode(&c.state.encode()).unwrap(), c.state);
}

#[test]
fn disk_stays_attached_until_the_vmm_confirms_the_detach() {
    let mut c = cluster();
    c.ok(attach("vm1", "c"));
    c.ok(detach("vm1", "c"));
    assert_eq!(c.refused(create_with_disks("vm2", &["c"])), Code::VolumeInUse);
    // The VMM lacks the disk, but has seen only revision 1, so the attach request may still arrive.
    c.ok(has(&c, "vm1", 1, &[(1, "a"), (2, "b")]));
    assert_eq!(disks(&c).len(), 3);
    assert_eq!(c.refused(attach("vm1", "c")), Code::VolumeInUse);
    c.ok(has(&c, "vm1", 2, &[(1, "a"), (2, "b"), (3, "c")]));
    assert_eq!(disks(&c).len(), 3, "the guest has not given it up");
    c.ok(has(&c, "vm1", 2, &[(1, "a"), (2, "b")]));
    slots(&c, &[("a", 1), ("b", 2)]);
    c.ok(create_with_disks("vm2", &["c"]));
}

#[test]
fn unreleased_disk_stays_attached_until_the_run_ends() {
    for end in [VmState::Failed, VmState::Stopped] {
        let mut c = cluster();
        c.ok(detach("vm1", "b"));
        c.ok(has(&c, "vm1", 1, &[(1, "a"), (2, "b")]));
        c.ok(detach("vm1", "b"));
        assert_eq!(disks(&c).len(), 2);
        c.ok(report("host1", "vm1", c.epoch("vm1"), end));
        slots(&c, &[("a", 1)]);
        c.ok(attach("vm1", "c"));
        c.ok(detach("vm1", "a"));
        slots(&c, &[("c", 2)]);
    }
}

#[test]
fn migration_blocks_disk_changes_and_preserves_a_pending_detach() {
    let mut c = cluster();
    c.ok(detach("vm1", "b"));
    let id = c.copying("vm1", "host2");
    for kind in [attach("vm1", "c"), detach("vm1", "a"), resize("a", 16 * MIB)] {
        assert_eq!(c.refused(kind), Code::MigrationActive);
    }
    let epoch = c.epoch("vm1") + 1;
    c.ok(commit(&id, "host2", "vm1", epoch));
    assert!(c.vm("vm1").devices.is_none());
    assert_eq!(disks(&c).len(), 2, "asked for, not given up");
    c.ok(finish(&id, 1));
    c.ok(attach("vm1", "c"));
}

#[test]
fn invalid_disk_attach_and_detach_are_rejected() {
    let mut c = cluster();
    c.ok(create_with_disks("vm2", &["d"]));
    for (kind, code) in [
        (attach("vm9", "c"), Code::VmNotFound),
        (attach("vm1", "x"), Code::VolumeNotFound),
        (attach("vm1", "a"), Code::VolumeInUse),
        (attach("vm1", "d"), Code::VolumeInUse),
        (attach("vm1", "../c"), Code::InvalidArgument),
        (detach("vm1", "c"), Code::VolumeNotFound),
        (detach("vm9", "c"), Code::VmNotFound),
        (resize("x", 8 * MIB), Code::VolumeNotFound),
        (resize("a", 4 * MIB), Code::InvalidArgument),
        (resize("a", 8 * MIB + 1), Code::InvalidArgument),
    ] {
        let before = c.state.encode();
        assert_eq!(c.refused(kind.clone()), code, "{kind:?}");
        assert_eq!(c.state.encode(), before);
    }
    for n in 2..24 {
        c.ok(create_volume(&format!("more{n}"), "", MIB));
        c.ok(attach("vm1", &format!("more{n}")));
    }
    assert_eq!(c.refused(attach("vm1", "c")), Code::InvalidArgument, "the 25th");
}

#[test]
fn shutdown_waits_for_the_guest_and_does_not_restart_it() {
    let mut c = cluster();
    c.ok(shutdown("vm1"));
    assert_eq!(c.vm("vm1").state(), VmState::Running);
    assert_eq!(desired(&c.state, "host1").vms[0].shutdown, 1);
    assert_eq!(c.granted("host1").len(), 1);
    c.ok(shutdown("vm1"));
    assert_eq!(desired(&c.state, "host1").vms[0].shutdown, 2);
    c.ok(start("vm1"));
    assert_eq!((c.vm("vm1").desired_running, c.vm("vm1").shutdown), (true, 0));
    // The VMM presses the power button once per request number, so the third request needs a new number.
    c.ok(shutdown("vm1"));
    assert_eq!(desired(&c.state, "host1").vms[0].shutdown, 3);
    c.ok(report("host1", "vm1", c.epoch("vm1"), VmState::Stopped));
    let vm = c.vm("vm1");
    assert_eq!(
        (vm.state(), vm.desired_running, vm.shutdown),
        (VmState::Stopped, false, 0)
    );
    c.ok(shutdown("vm1"));
    assert_eq!(c.vm("vm1").state(), VmState::Stopped);
}

#[test]
fn volume_only_grows_and_records_its_initial_size() {
    let mut c = cluster();
    c.ok(resize("a", 16 * MIB));
    c.ok(resize("a", 32 * MIB));
    let volume = c.ok(resize("a", 32 * MIB)).volume.unwrap();
    assert_eq!((volume.size_bytes, volume.initial_bytes), (32 * MIB, 8 * MIB));
    assert_eq!(desired(&c.state, "host1").vms[0].volumes[0].size_bytes, 32 * MIB);
}

fn raise_level(c: &mut Cluster) {
    c.ok(Kind::RaiseFeatureLevel(RaiseFeatureLevel {
        level: FEATURE_LEVEL,
    }));
}

#[test]
fn resize_event_gives_the_size_in_mib() {
    let mut c = cluster();
    c.ok(resize("a", 16 * MIB));
    raise_level(&mut c);
    c.ok(resize("a", 32 * MIB));
    let events = c.state.events_after(0, usize::MAX);
    let resized = events.filter(|event| event.kind == "volume.resized");
    let messages: Vec<_> = resized.map(|event| event.message.as_str()).collect();
    assert_eq!(
        messages,
        ["user/test resized a to 16 MiB", "user/test resized a to 32 MiB"]
    );
}

#[test]
fn volumes_with_a_common_name_prefix_get_distinct_serial_numbers() {
    let names = [
        "database-of-the-shop-one",
        "database-of-the-shop-two",
        "database-of-the-shop-new",
    ];
    // An empty serial number means the first 20 characters of the volume's name.
    let distinct = ["", "base-of-the-shop-two", "base-of-the-shop-new"];
    for (is_raised, expected) in [(false, [""; 3]), (true, distinct)] {
        let mut c = Cluster::new();
        if is_raised {
            raise_level(&mut c);
        }
        for name in names {
            c.ok(create_volume(name, "", 8 * MIB));
        }
        c.ok(create_with_disks("vm1", &names[..2]));
        c.run("vm1", "host1");
        c.ok(attach("vm1", names[2]));
        let spec = desired(&c.state, "host1").vms.remove(0).spec.unwrap();
        let serials: Vec<_> = spec.disks.iter().map(|disk| disk.serial.as_str()).collect();
        assert_eq!(serials, expected);
    }
}

#[test]
fn a_disk_that_was_attached_before_the_start_does_not_delay_a_snapshot() {
    let mut c = crate::recovery::restore::formed("prod", 1_000);
    c.ok(Kind::RegisterHost(host_spec("host1")));
    for volume in ["a", "b"] {
        c.ok(create_volume(volume, "", MIB));
    }
    c.ok(create("vm1"));
    c.ok(attach("vm1", "a"));
    c.run("vm1", "host1");
    let mut hot_plugged = Cluster {
        state: c.state.clone(),
        now_ms: c.now_ms,
    };
    c.ok(take("vm1", "nightly"));
    hot_plugged.ok(attach("vm1", "b"));
    assert_eq!(hot_plugged.refused(take("vm1", "nightly")), Code::DeviceBusy);
}
