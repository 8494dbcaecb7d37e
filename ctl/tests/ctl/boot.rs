//! Boot modes and the CD: `ctl vm create`, `set`, `insert` and `eject`.

use drover_proto::v1::{self, BootDevice, BootMode, VmState};
use drover_proto::{ApiError, Code};

use crate::fake::{Fake, vm};
use crate::vm::with_vm1;

fn spec_of(fake: &Fake, name: &str) -> Option<v1::VmSpec> {
    fake.state().vms.get(name).and_then(|(vm, _)| vm.spec.clone())
}

#[test]
fn a_vm_is_created_with_only_a_cd_and_gets_no_seed_disk() {
    let fake = Fake::start();
    fake.state().feature_level = 2;
    let ended = fake.run("vm create vm1 --cdrom setup.iso --boot-order cdrom,disk --boot-once disk");
    assert_eq!(ended.code, Some(0), "{ended:?}");
    let spec = spec_of(&fake, "vm1").unwrap();
    assert_eq!((spec.boot(), spec.cdrom.as_str()), (BootMode::Auto, "setup.iso"));
    assert_eq!(spec.boot_devices(), [BootDevice::Cdrom, BootDevice::Disk]);
    assert_eq!((spec.boot_once(), spec.cloud_init), (BootDevice::Disk, None));
    for wrong in ["--boot efi", "--boot uefi --boot-order net", "--cdrom="] {
        assert_eq!(
            fake.run(&format!("vm create vm2 {wrong}")).code,
            Some(2),
            "{wrong}"
        );
    }
}

#[test]
fn boot_options_are_refused_below_their_feature_level() {
    let fake = Fake::start();
    fake.state().feature_level = 1;
    for option in ["--boot uefi", "--cdrom setup.iso"] {
        let ended = fake.run(&format!("vm create vm1 --disk root {option}"));
        assert!(ended.stderr.contains("needs feature level 2"), "{ended:?}");
        assert_eq!(spec_of(&fake, "vm1"), None);
    }
    assert_eq!(fake.run("vm create vm1 --disk root --boot auto").code, Some(0));
    assert!(!spec_of(&fake, "vm1").unwrap().uses_boot_options());
}

#[test]
fn set_sends_only_the_boot_options_that_were_given() {
    let fake = with_vm1(vm("vm1", VmState::Stopped));
    let sent = |options: &str| {
        let ended = fake.run(&format!("vm set vm1 {options}"));
        assert_eq!(ended.code, Some(0), "{ended:?}");
        let update = fake.state().updates.remove(0);
        (update.boot, update.boot_order, update.boot_once, update.cdrom)
    };
    assert_eq!(sent("--boot bios"), (BootMode::Bios.into(), vec![], None, None));
    assert_eq!(
        sent("--boot-order cdrom --boot-once disk"),
        (0, vec![2], Some(1), None)
    );
    assert_eq!(
        sent("--no-boot-once --cdrom setup.iso"),
        (0, vec![], Some(0), Some("setup.iso".to_owned()))
    );
}

#[test]
fn insert_and_eject_wait_for_the_drive_of_a_running_vm_only() {
    let run = |state, cdrom_revision, problem: Option<ApiError>, command: &str| {
        let devices = v1::VmDevices {
            cdrom_revision,
            cdrom_problem: problem.map(Into::into),
            ..Default::default()
        };
        let vm1 = v1::Vm {
            devices: Some(devices),
            ..vm("vm1", state)
        };
        with_vm1(vm1).run(command)
    };
    let ended = run(VmState::Running, 1, None, "vm insert vm1 setup.iso");
    assert_eq!(ended.stdout, "inserted setup.iso into vm1\n");
    let ended = run(VmState::Running, 0, None, "vm eject vm1 --timeout 1ms");
    assert_eq!(ended.code, Some(7), "{ended:?}");
    let ended = run(VmState::Running, 0, None, "vm eject vm1 --no-wait");
    assert_eq!(ended.stdout, "ejecting the CD of vm1\n");
    // Its host is lost, and the CD may be what prevents the failover.
    let ended = run(VmState::Unknown, 0, None, "vm eject vm1");
    assert_eq!(ended.stdout, "ejected the CD of vm1\n");

    let gone = ApiError::new(Code::ImageNotFound, "image setup.iso was removed");
    let ended = run(VmState::Running, 0, Some(gone), "vm insert vm1 setup.iso");
    assert_ne!(ended.code, Some(0));
    assert!(
        ended.stderr.contains("vm1: image setup.iso was removed"),
        "{ended:?}"
    );
}

#[test]
fn the_boot_disk_and_the_network_are_sent_only_to_controllers_that_know_them() {
    let fake = with_vm1(vm("vm1", VmState::Stopped));
    fake.state().feature_level = 2;
    for command in [
        "vm set vm1 --boot-disk data",
        "vm set vm1 --boot-once network",
        "vm create vm2 --nic lan --boot-order network",
    ] {
        let ended = fake.run(command);
        assert!(ended.stderr.contains("needs feature level 3"), "{ended:?}");
    }
    assert!(fake.state().updates.is_empty());

    fake.state().feature_level = 3;
    let ended = fake.run("vm set vm1 --boot-disk data --boot-order network,disk");
    assert_eq!(ended.code, Some(0), "{ended:?}");
    let update = fake.state().updates.remove(0);
    assert_eq!(
        (update.boot_disk.as_str(), update.boot_order),
        ("data", vec![3, 1])
    );
    let ended = fake.run("vm create vm2 --nic lan --boot-order network");
    assert_eq!(ended.code, Some(0), "{ended:?}");
    assert_eq!(spec_of(&fake, "vm2").unwrap().cloud_init, None);
}

#[test]
fn create_asks_for_the_feature_level_once() {
    let fake = Fake::start();
    let ended = fake.run("vm create vm1 --cdrom setup.iso --vcpus 64");
    assert_eq!(ended.code, Some(0), "{ended:?}");
    let calls = fake.state().calls.clone();
    assert_eq!(calls.iter().filter(|(call, _)| *call == "who_am_i").count(), 1);
}
