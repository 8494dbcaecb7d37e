//! Tests the boot disk, and the positions that detached disks keep in the disk order.

use drover_proto::Code;
use drover_proto::v1::command::Kind;
use drover_proto::v1::{
    BootMode, CreateVm, HostSpec, RaiseFeatureLevel, RenameVolumeRequest, SnapshotUpdate, VmDisk, VmSpec,
    VmState,
};
use drover_state::levels::{BOOT_CHOICES, level_of};
use drover_state::{State, without_secrets};

use crate::common::*;
use crate::recovery::adoption::end;
use crate::vms::devices::has;

/// A cluster in which vm1 is stopped, and has the disks `system`, `data` and `logs`. The volumes `new` and `extra` are free.
fn cluster_at(level: u32, boot: BootMode) -> Cluster {
    let mut c = Cluster::new();
    c.ok(Kind::RaiseFeatureLevel(RaiseFeatureLevel { level }));
    c.ok(Kind::RegisterHost(HostSpec {
        supports_disk_boot: true,
        ..host_with_firmware("host1")
    }));
    for volume in ["system", "data", "logs", "new", "extra"] {
        c.ok(create_volume(volume, "", 8 << 20));
    }
    let disk = |volume: &str| VmDisk {
        volume: volume.into(),
        ..VmDisk::default()
    };
    let spec = VmSpec {
        kernel: String::new(),
        boot: boot.into(),
        disks: ["system", "data", "logs"].map(disk).into(),
        ..vm_spec("vm1")
    };
    c.ok(Kind::CreateVm(CreateVm {
        spec: Some(spec),
        start: false,
    }));
    c
}

fn cluster() -> Cluster {
    cluster_at(BOOT_CHOICES, BootMode::Bios)
}

fn running() -> Cluster {
    let mut c = cluster();
    c.ok(start("vm1"));
    c.run("vm1", "host1");
    c
}

fn boot_from(volume: &str) -> Kind {
    update("vm1", |asked| asked.boot_disk = volume.into())
}

/// `-a` detaches a, `+a` attaches it, `^a` makes it the boot disk, and `boot` starts and stops the VM.
fn perform(c: &mut Cluster, steps: &str) {
    for step in steps.split(' ') {
        let command = match step.split_at(1) {
            ("-", volume) => detach_disk("vm1", volume),
            ("+", volume) => attach_disk("vm1", volume),
            ("^", volume) => boot_from(volume),
            _ => {
                c.ok(start("vm1"));
                c.run("vm1", "host1");
                end(c, "vm1", stop);
                continue;
            }
        };
        c.ok(command);
    }
}

fn disks<'a>(c: &'a Cluster, vm: &str) -> &'a [VmDisk] {
    &c.vm(vm).spec.as_ref().unwrap().disks
}

fn order(c: &Cluster, vm: &str) -> String {
    let volumes: Vec<&str> = disks(c, vm).iter().map(|disk| disk.volume.as_str()).collect();
    volumes.join(" ")
}

#[test]
fn reattached_disk_regains_its_position_and_replacement_disk_boots() {
    for (steps, expected) in [
        ("-system +system", "system data logs"),
        ("-data +extra +data", "system data logs extra"),
        ("-system -data -logs +logs +data +system", "system data logs"),
        ("-system +extra +system", "system extra data logs"),
        ("-system boot +system", "system data logs"),
        ("-system +new +extra", "new data logs extra"),
        ("-data -system +data +new", "new data logs"),
        ("-system +extra -extra +new", "new data logs"),
        ("-system +new -new +new +extra", "new data logs extra"),
        ("-system +new -new +new boot +system", "new system data logs"),
        ("-system +system +extra", "system data logs extra"),
        // The last booted disk is displaced neither by a data disk nor by the disk that it replaced.
        ("-system boot +extra", "data logs extra"),
        ("-system +new boot +system", "new system data logs"),
        ("-system +new boot +system -new", "system data logs"),
        ("^logs", "logs system data"),
        ("^logs -logs +logs", "logs system data"),
        ("-system ^data +extra +system", "data system logs extra"),
    ] {
        for boot in [BootMode::Direct, BootMode::Bios, BootMode::Uefi] {
            let mut c = cluster_at(BOOT_CHOICES, boot);
            perform(&mut c, steps);
            let variables = if boot == BootMode::Uefi {
                " vm1-efivars"
            } else {
                ""
            };
            assert_eq!(order(&c, "vm1"), format!("{expected}{variables}"), "{steps}");
            assert_eq!(State::decode(&c.state.encode()).unwrap(), c.state);
        }
    }
}

#[test]
fn older_feature_level_appends_disks_and_cannot_set_the_boot_disk() {
    let mut c = cluster_at(BOOT_CHOICES - 1, BootMode::Bios);
    perform(&mut c, "-system");
    assert_eq!(c.vm("vm1").disk_order, None);
    perform(&mut c, "+system");
    assert_eq!(order(&c, "vm1"), "data logs system");
    assert_eq!(level_of(&boot_from("system")), BOOT_CHOICES);
    assert_eq!(c.refused(boot_from("system")), Code::ProtocolVersion);

    c.ok(Kind::RaiseFeatureLevel(RaiseFeatureLevel { level: BOOT_CHOICES }));
    perform(&mut c, "boot +extra");
    assert_eq!(order(&c, "vm1"), "data logs system extra");
}

#[test]
fn boot_disk_can_be_replaced_before_or_after_the_guest_releases_it() {
    let mut c = running();
    perform(&mut c, "-system");
    assert_eq!(c.fault(boot_from("system")).field, "boot_disk");
    let mut early = c.clone();
    perform(&mut early, "+new");
    end(&mut early, "vm1", stop);
    assert_eq!(order(&early, "vm1"), "new data logs");

    c.ok(has(&c, "vm1", 1, &[(2, "data"), (3, "logs")]));
    // A repeated running report does not count as a boot.
    c.ok(report("host1", "vm1", c.epoch("vm1"), VmState::Running));
    assert_eq!(without_secrets(c.vm("vm1")).disk_order, None);
    perform(&mut c, "+new");
    assert_eq!(order(&c, "vm1"), "new data logs");
}

#[test]
fn renaming_a_volume_does_not_change_the_order() {
    let rename = |name: &str, new_name: &str| {
        Kind::RenameVolume(RenameVolumeRequest {
            request_id: String::new(),
            name: name.into(),
            new_name: new_name.into(),
        })
    };
    let mut c = cluster();
    perform(&mut c, "-system -data");
    c.ok(rename("system", "repaired"));
    c.ok(rename("logs", "journal"));
    perform(&mut c, "+data +repaired");
    assert_eq!(order(&c, "vm1"), "repaired data journal");
}

#[test]
fn choosing_the_boot_disk_moves_no_device_of_a_running_guest() {
    let mut c = running();
    assert!(disks(&c, "vm1").iter().all(|disk| disk.slot == 0));
    perform(&mut c, "^logs");
    assert_eq!(order(&c, "vm1"), "logs system data");
    let slots: Vec<u32> = disks(&c, "vm1").iter().map(|disk| disk.slot).collect();
    assert_eq!(slots, [3, 1, 2]);
}

#[test]
fn only_a_bootable_disk_can_become_the_boot_disk() {
    let mut c = cluster_at(BOOT_CHOICES, BootMode::Uefi);
    for volume in ["extra", "vm1-efivars", "no such\nvolume"] {
        let fault = c.fault(boot_from(volume));
        assert_eq!(
            (fault.code, fault.field.as_str()),
            (Code::VolumeNotFound, "boot_disk")
        );
    }
    c.ok(create_with_disks("vm2", &["new", "extra"]));
    let fault = c.fault(update("vm2", |asked| asked.boot_disk = "extra".into()));
    assert!(fault.message.contains("--no-image"), "{fault}");
    c.ok(update("vm2", |asked| {
        (asked.boot_disk, asked.kernel) = ("extra".into(), Some(String::new()));
    }));
    assert_eq!(order(&c, "vm2"), "extra new");
}

#[test]
fn restore_and_clone_use_the_disk_order_of_the_snapshot() {
    let mut c = running();
    perform(&mut c, "^data");
    let id = c.ok(take("vm1", "before")).snapshot.unwrap().id;
    c.ok(news("host1", &id, c.epoch("vm1"), SnapshotUpdate::Done));
    end(&mut c, "vm1", stop);
    perform(&mut c, "^logs");

    let mut cloned = c.clone();
    cloned.ok(restore("vm1", "before", "copy"));
    assert_eq!(order(&cloned, "copy"), "copy-data copy-system copy-logs");
    c.ok(restore("vm1", "before", ""));
    assert_eq!(order(&c, "vm1"), "data system logs");
    // The boot disk cannot change now, because the pending restore relies on the disk order.
    assert!(c.apply(boot_from("system")).is_err());
    c.ok(stop("vm1"));
    assert_eq!(order(&c, "vm1"), "logs data system");
}
