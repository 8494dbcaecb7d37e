//! Tests boot modes, the UEFI variables, the boot order and the CD.

use drover_proto::Code;
use drover_proto::v1::command::Kind;
use drover_proto::v1::{
    BootDevice, BootMode, CreateVm, HostSpec, RaiseFeatureLevel, ResizeVolume, SnapshotUpdate, VmDisk,
    VmSpec, VmState,
};
use drover_state::levels::{BACKUP_HEALTH, FIRMWARE, level_of};
use drover_state::placement::{Purpose, select_host};
use drover_state::{check_image_unused, desired, host_of};

use crate::backups::restore_options::exclude;
use crate::common::*;
use crate::recovery::adoption::{end, run_restore};

const HOSTS: [&str; 3] = ["host1", "host2", "host3"];

/// A cluster with the volume `root` and three hosts with firmware and CDs. `change` edits each host's spec.
fn cluster_with(change: impl Fn(&mut HostSpec)) -> Cluster {
    let mut c = Cluster::new();
    c.ok(Kind::RaiseFeatureLevel(RaiseFeatureLevel { level: FIRMWARE }));
    c.ok(create_volume("root", "", 8 << 20));
    for host in HOSTS {
        register(&mut c, host, &change);
    }
    c
}

fn cluster() -> Cluster {
    cluster_with(|_| ())
}

fn register(c: &mut Cluster, host: &str, change: impl Fn(&mut HostSpec)) {
    let mut spec = host_with_firmware(host);
    change(&mut spec);
    c.ok(Kind::RegisterHost(spec));
}

fn disk(volume: &str) -> VmDisk {
    VmDisk {
        volume: volume.into(),
        ..VmDisk::default()
    }
}

/// The command that creates vm1 with the disk `root` and no kernel.
fn new_vm(boot: BootMode, change: impl FnOnce(&mut VmSpec)) -> Kind {
    let mut spec = VmSpec {
        kernel: String::new(),
        boot: boot.into(),
        disks: vec![disk("root")],
        ..vm_spec("vm1")
    };
    change(&mut spec);
    Kind::CreateVm(CreateVm {
        spec: Some(spec),
        start: true,
    })
}

/// A cluster in which vm1 runs on host1 with the CD `setup.iso`.
fn running(boot: BootMode) -> Cluster {
    let mut c = cluster();
    c.ok(new_vm(boot, |spec| spec.cdrom = "setup.iso".into()));
    c.run("vm1", "host1");
    c
}

fn spec(c: &Cluster) -> &VmSpec {
    c.vm("vm1").spec.as_ref().unwrap()
}

fn volumes(c: &Cluster) -> Vec<String> {
    let volumes = c.state.volumes_with_users().into_iter();
    volumes.map(|volume| volume.name).collect()
}

fn set_mode(boot: BootMode) -> Kind {
    update("vm1", |asked| asked.set_boot(boot))
}

fn set_cd(image: &str) -> Kind {
    update("vm1", |asked| asked.cdrom = Some(image.into()))
}

fn set_once(device: BootDevice) -> Kind {
    update("vm1", |asked| asked.boot_once = Some(device.into()))
}

/// Places vm1 on host1.
fn begin_run(c: &mut Cluster) {
    c.ok(place("vm1", "host1", c.epoch("vm1")));
}

fn fails(c: &Cluster, code: Code) -> Kind {
    report_failure("host1", "vm1", c.epoch("vm1"), code)
}

/// Takes the snapshot `name` of vm1, and returns its id.
fn snapshot(c: &mut Cluster, name: &str) -> String {
    let id = c.ok(take("vm1", name)).snapshot.unwrap().id;
    c.ok(news("host1", &id, c.epoch("vm1"), SnapshotUpdate::Done));
    id
}

/// The placement error that explains why no host can start vm1.
fn obstacle(c: &Cluster) -> String {
    select_host(&c.state, spec(c), Purpose::Start)
        .unwrap_err()
        .message
}

#[test]
fn boot_options_are_not_stored_below_their_feature_level() {
    let mut c = Cluster::new();
    c.ok(Kind::RaiseFeatureLevel(RaiseFeatureLevel { level: FIRMWARE - 1 }));
    c.ok(create_volume("root", "", 8 << 20));
    let changes: [fn(&mut VmSpec); 4] = [
        |spec| spec.set_boot(BootMode::Direct),
        |spec| spec.cdrom = "setup.iso".into(),
        |spec| spec.push_boot_order(BootDevice::Cdrom),
        |spec| spec.set_boot_once(BootDevice::Disk),
    ];
    for change in changes {
        let create = new_vm(BootMode::Unspecified, change);
        assert_eq!(level_of(&create), FIRMWARE);
        assert_eq!(c.refused(create), Code::ProtocolVersion);
    }
    assert_eq!(
        level_of(&Kind::RegisterHost(host_with_firmware("host1"))),
        FIRMWARE
    );
    let create = new_vm(BootMode::Unspecified, |_| ());
    assert_eq!(level_of(&create), 0);
    c.ok(create);
    assert_eq!(c.refused(set_mode(BootMode::Bios)), Code::ProtocolVersion);
    c.run("vm1", "host1");

    // The VM keeps direct boot, so setting that mode explicitly changes nothing.
    c.ok(Kind::RaiseFeatureLevel(RaiseFeatureLevel { level: FIRMWARE }));
    assert_eq!(c.events_of(set_mode(BootMode::Direct)), [""; 0]);
    assert!(!spec(&c).uses_boot_options());
}

#[test]
fn new_vm_gets_the_expected_boot_mode_and_cd_drive() {
    use BootMode::{Auto, Bios, Direct, Uefi, Unspecified};
    // Columns: requested mode, kernel, CD, has a disk, (expected mode, expects a CD drive).
    for (asked, kernel, cdrom, has_disk, expected) in [
        (Unspecified, "", "", true, (Auto, false)),
        (Unspecified, "probe", "", false, (Unspecified, false)),
        (Auto, "probe", "", false, (Direct, false)),
        (Auto, "", "setup.iso", false, (Auto, true)),
        (Direct, "", "setup.iso", true, (Direct, true)),
        (Bios, "", "", false, (Bios, true)),
        (Uefi, "", "", false, (Uefi, true)),
    ] {
        let mut c = cluster();
        c.ok(new_vm(asked, |spec| {
            (spec.kernel, spec.cdrom) = (kernel.into(), cdrom.into());
            spec.disks.truncate(usize::from(has_disk));
        }));
        assert_eq!((spec(&c).boot(), spec(&c).cd_drive), expected, "{asked:?}");
    }
}

#[test]
fn wrong_boot_options_are_refused_with_field_and_remedy() {
    use BootMode::{Auto, Bios, Direct, Uefi};
    type Change = fn(&mut VmSpec);
    let cases: [(BootMode, Change, &str, &str); 13] = [
        (Auto, |s| s.boot = 9, "spec.boot", "got 9"),
        (
            Uefi,
            |s| s.kernel = "probe".into(),
            "spec.kernel",
            "boot mode direct",
        ),
        (
            Bios,
            |s| s.initrd = "initramfs".into(),
            "spec.initrd",
            "--no-initrd",
        ),
        (Bios, |s| s.cmdline = "quiet".into(), "spec.cmdline", "\"quiet\""),
        (Auto, |s| s.disks.clear(), "spec.kernel", "a disk to boot from"),
        (
            Bios,
            |s| s.boot_order = vec![2, 2],
            "spec.boot_order",
            "cdrom twice",
        ),
        (Bios, |s| s.boot_order = vec![0], "spec.boot_order", "got 0"),
        (Bios, |s| s.boot_once = 3, "spec.boot_once", "got 3"),
        (Direct, |s| s.boot_once = 2, "spec.boot_once", "needs firmware"),
        (
            Bios,
            |s| s.cdrom = "../etc".into(),
            "spec.cdrom",
            "invalid image name",
        ),
        (Bios, |s| s.cdrom = "probe".into(), "spec.cdrom", "not an ISO"),
        (
            Bios,
            |s| s.cdrom = "none.iso".into(),
            "spec.cdrom",
            "ctl image import",
        ),
        (
            Direct,
            |s| s.kernel = "setup.iso".into(),
            "spec.kernel",
            "--cdrom",
        ),
    ];
    for (mode, change, field, words) in cases {
        let fault = cluster().fault(new_vm(mode, change));
        assert_eq!(fault.field, field, "{fault}");
        assert!(fault.message.contains(words), "{fault}");
    }
}

#[test]
fn auto_boot_mode_becomes_direct_when_the_guest_runs() {
    let c = running(BootMode::Auto);
    assert_eq!((spec(&c).boot(), spec(&c).cd_drive), (BootMode::Direct, true));
}

#[test]
fn auto_boot_mode_switches_to_the_detected_firmware_without_failing() {
    for (code, installed, mode) in [
        (Code::UefiNeeded, "uefi", BootMode::Uefi),
        (Code::BiosNeeded, "bios", BootMode::Bios),
        (Code::FirmwareNeeded, "bios uefi", BootMode::Uefi),
        (Code::FirmwareNeeded, "bios", BootMode::Bios),
    ] {
        let mut c = cluster_with(|host| host.firmware = installed.split(' ').map(Into::into).collect());
        c.ok(highly_available(new_vm(BootMode::Auto, |_| ())));
        begin_run(&mut c);
        let events = c.events_of(fails(&c, code));
        assert!(
            events.last().unwrap().starts_with("vm.boot_mode: vm1 boots with"),
            "{events:?}"
        );
        assert!(events.iter().all(|event| !event.starts_with("vm.failed")));
        assert_eq!((c.vm("vm1").state(), c.vm("vm1").restarts), (VmState::Pending, 0));
        assert_eq!((spec(&c).boot(), spec(&c).cd_drive), (mode, true));
        assert_eq!(c.state.volume("vm1-efivars").is_some(), mode == BootMode::Uefi);

        // Firmware detection applies only while the boot mode is still automatic.
        begin_run(&mut c);
        c.ok(fails(&c, Code::BiosNeeded));
        assert_eq!((c.vm("vm1").state(), spec(&c).boot()), (VmState::Failed, mode));
    }
}

#[test]
fn stop_or_delete_takes_precedence_over_firmware_selection() {
    for command in [stop, delete] {
        let mut c = cluster();
        c.ok(new_vm(BootMode::Auto, |_| ()));
        begin_run(&mut c);
        c.ok(command("vm1"));
        c.ok(fails(&c, Code::UefiNeeded));
        assert!(c.state.vm("vm1").is_none_or(|vm| vm.state() == VmState::Stopped));
        assert_eq!(volumes(&c), ["root"]);
    }
}

#[test]
fn missing_firmware_error_names_the_package_to_install() {
    let mut c = cluster_with(|host| host.firmware.clear());
    let fault = c.fault(new_vm(BootMode::Bios, |_| ()));
    assert!(fault.message.contains("install the package seabios"), "{fault}");

    c.ok(new_vm(BootMode::Auto, |_| ()));
    begin_run(&mut c);
    c.ok(fails(&c, Code::FirmwareNeeded));
    let why = c.vm("vm1").reason.clone().unwrap();
    assert_eq!(
        (why.code.as_str(), spec(&c).boot()),
        ("firmware_unusable", BootMode::Auto)
    );
    assert!(
        why.message.contains("ovmf") && why.message.contains("seabios"),
        "{why:?}"
    );
    assert!(!drover_state::is_permanent(&why));

    // If only one kind of firmware can boot the VM, the VM waits until it is installed.
    c.ok(start("vm1"));
    begin_run(&mut c);
    c.ok(fails(&c, Code::UefiNeeded));
    assert!(obstacle(&c).contains("install the package ovmf"));
    register(&mut c, "host2", |_| ());
    assert_eq!(select_host(&c.state, spec(&c), Purpose::Start).unwrap(), "host2");
}

#[test]
fn auto_boot_mode_does_not_discard_a_kernel_command_line() {
    let mut c = cluster();
    c.ok(new_vm(BootMode::Auto, |spec| spec.cmdline = "quiet".into()));
    begin_run(&mut c);
    c.ok(fails(&c, Code::UefiNeeded));
    let why = c.vm("vm1").reason.as_ref().unwrap();
    assert!(
        why.code == "boot_not_found" && why.message.contains("--cmdline"),
        "{why:?}"
    );
}

#[test]
fn uefi_variables_get_a_free_name_and_a_pool_the_vm_already_uses() {
    let pool_of = |pools: &str, disks: &[(&str, bool)]| {
        let mut c = cluster_with(|host| host.pools = pools.split(' ').map(Into::into).collect());
        for (pool, _) in disks {
            c.ok(create_volume(pool, pool, 1 << 20));
        }
        let in_pool = |&(pool, read_only): &(&str, bool)| VmDisk {
            read_only,
            ..disk(pool)
        };
        c.ok(new_vm(BootMode::Uefi, |spec| {
            spec.disks = disks.iter().map(in_pool).collect()
        }));
        let volume = c.state.volume("vm1-efivars").unwrap();
        assert_eq!(volume.size_bytes, 2 << 20);
        volume.pool.clone()
    };
    assert_eq!(pool_of("a b default", &[("a", true), ("b", false)]), "b");
    assert_eq!(pool_of("a b default", &[("b", true)]), "b");
    assert_eq!(pool_of("a b default", &[]), "default");
    assert_eq!(pool_of("a b", &[]), "a");
    let diskless = new_vm(BootMode::Uefi, |spec| spec.disks.clear());
    assert_eq!(
        cluster_with(|host| host.pools.clear()).refused(diskless),
        Code::PoolNotFound
    );

    let mut c = cluster();
    let long = "a".repeat(62);
    for (last, expected) in [
        ('1', format!("{}-efivars", &long[..55])),
        ('2', format!("{}-efivars-2", &long[..53])),
    ] {
        let create = new_vm(BootMode::Uefi, |spec| {
            (spec.name, spec.disks) = (format!("{long}{last}"), vec![])
        });
        let spec = c.ok(create).vm.unwrap().spec.unwrap();
        assert_eq!(spec.variables_volume(), Some(expected.as_str()));
    }
}

#[test]
fn uefi_variables_of_a_diskless_vm_use_the_most_common_pool() {
    let pool_with = |change: fn(&mut HostSpec)| {
        let mut c = cluster();
        register(&mut c, "host1", |host| host.pools = vec!["local".into()]);
        for host in ["host2", "host3"] {
            register(&mut c, host, |host| {
                host.pools = vec!["shared".into()];
                change(host);
            });
        }
        c.ok(new_vm(BootMode::Uefi, |spec| spec.disks.clear()));
        c.state.volume("vm1-efivars").unwrap().pool.clone()
    };
    assert_eq!(pool_with(|_| ()), "shared");
    assert_eq!(pool_with(|host| host.firmware.clear()), "local");
    assert_eq!(
        pool_with(|host| host.capacity.as_mut().unwrap().memory_mib = 128),
        "local"
    );
}

#[test]
fn auto_boot_mode_uses_bios_below_the_128_mib_that_uefi_needs() {
    let mut c = cluster();
    let fault = c.fault(new_vm(BootMode::Uefi, |spec| spec.memory_mib = 127));
    assert_eq!(fault.field, "spec.memory_mib");
    c.ok(new_vm(BootMode::Auto, |spec| spec.memory_mib = 127));
    assert_eq!(c.fault(set_mode(BootMode::Uefi)).field, "memory_mib");
    begin_run(&mut c);
    let mut only_uefi = c.clone();
    only_uefi.ok(fails(&c, Code::UefiNeeded));
    let why = only_uefi.vm("vm1").reason.as_ref().unwrap();
    assert!(why.message.contains("UEFI needs 128 MiB"), "{why:?}");
    c.ok(fails(&c, Code::FirmwareNeeded));
    assert_eq!(spec(&c).boot(), BootMode::Bios);
}

#[test]
fn auto_boot_mode_prefers_a_host_with_firmware_detection() {
    let changes: [fn(&mut HostSpec); 2] = [
        |host| host.device_model = 10,
        |host| host.supports_firmware = false,
    ];
    for make_old in changes {
        let mut c = cluster_with(make_old);
        c.ok(new_vm(BootMode::Auto, |_| ()));
        assert_eq!(select_host(&c.state, spec(&c), Purpose::Start).unwrap(), "host1");
        register(&mut c, "host3", |_| ());
        assert_eq!(select_host(&c.state, spec(&c), Purpose::Start).unwrap(), "host3");
    }
}

#[test]
fn iso_image_on_an_old_agent_gives_an_upgrade_hint() {
    let mut c = cluster_with(|host| {
        host.supports_firmware = false;
        host.images
            .iter_mut()
            .for_each(|image| image.kind = "disk".into());
    });
    let fault = c.fault(new_vm(BootMode::Auto, |spec| spec.cdrom = "setup.iso".into()));
    assert!(fault.message.contains("upgrade the agent"), "{fault}");
}

#[test]
fn uefi_variables_cannot_be_excluded_from_backups() {
    let mut c = cluster();
    c.ok(Kind::RaiseFeatureLevel(RaiseFeatureLevel {
        level: BACKUP_HEALTH,
    }));
    c.ok(new_vm(BootMode::Uefi, |_| ()));
    assert_eq!(c.refused(exclude("vm1-efivars", true)), Code::InvalidArgument);
    c.ok(exclude("root", true));
}

#[test]
fn uefi_variables_volume_is_managed_by_the_cluster() {
    let mut c = cluster();
    c.ok(new_vm(BootMode::Uefi, |spec| spec.disks[0].uefi_variables = true));
    c.ok(create_volume("data", "", 1 << 20));
    c.ok(attach_disk("vm1", "data"));
    let disks = spec(&c).disks.iter();
    let disks: Vec<_> = disks
        .map(|disk| (disk.volume.as_str(), disk.slot, disk.uefi_variables))
        .collect();
    assert_eq!(
        disks,
        [("root", 1, false), ("data", 3, false), ("vm1-efivars", 2, true)]
    );
    let resize = ResizeVolume {
        name: "vm1-efivars".into(),
        size_bytes: 4 << 20,
    };
    assert_eq!(c.refused(Kind::ResizeVolume(resize)), Code::InvalidArgument);
    assert_eq!(c.refused(detach_disk("vm1", "vm1-efivars")), Code::VolumeInUse);

    // The UEFI variables survive a switch to another boot mode, in which a stopped VM can detach them.
    c.ok(set_mode(BootMode::Bios));
    c.ok(set_mode(BootMode::Uefi));
    assert_eq!(volumes(&c), ["data", "root", "vm1-efivars"]);
    c.ok(set_mode(BootMode::Bios));
    c.run("vm1", "host1");
    assert_eq!(c.refused(set_mode(BootMode::Uefi)), Code::VmState);
    assert_eq!(c.refused(detach_disk("vm1", "vm1-efivars")), Code::VolumeInUse);
    end(&mut c, "vm1", stop);
    c.ok(detach_disk("vm1", "vm1-efivars"));
    c.ok(set_mode(BootMode::Uefi));
    assert_eq!(spec(&c).variables_volume(), Some("vm1-efivars-2"));

    // The UEFI variables volume does not count as a boot disk.
    c.ok(detach_disk("vm1", "root"));
    c.ok(detach_disk("vm1", "data"));
    assert_eq!(c.fault(set_mode(BootMode::Direct)).field, "kernel");
}

#[test]
fn uefi_variables_are_deleted_with_the_vm_but_kept_in_its_snapshot() {
    let mut c = running(BootMode::Uefi);
    let id = snapshot(&mut c, "before");
    let content = c.state.volume("vm1-efivars").unwrap().content_id;
    let left = c.ok(delete("vm1")).vm.unwrap().left_behind.unwrap();
    assert_eq!(left.volumes, ["root"]);
    assert_eq!(volumes(&c), ["root", "vm1-efivars"], "the VMM may still write");
    c.ok(report("host1", "vm1", 1, VmState::Stopped));
    assert_eq!(volumes(&c), ["root"]);
    let removal = desired(&c.state, "host1").removals().remove(0);
    assert_eq!(
        (removal.volume.as_str(), removal.content_id),
        ("vm1-efivars", content)
    );

    let clone = c.ok(restore("vm1", &id, "copy")).vm.unwrap().spec.unwrap();
    assert_eq!(clone.variables_volume(), Some("copy-efivars"));
    run_restore(&mut c, "copy");
    assert_eq!(volumes(&c), ["copy-efivars", "copy-root", "root"]);
}

#[test]
fn in_place_restore_reverts_boot_mode_and_uefi_variables() {
    let mut c = running(BootMode::Bios);
    snapshot(&mut c, "bios");
    end(&mut c, "vm1", stop);
    c.ok(set_mode(BootMode::Uefi));
    c.ok(start("vm1"));
    c.run("vm1", "host1");
    snapshot(&mut c, "uefi");
    let both = ["root", "vm1-efivars"];
    for (name, mode, before, after) in [
        ("uefi", BootMode::Uefi, &both[..], &both[..]),
        ("bios", BootMode::Bios, &both[..], &both[..1]),
        ("uefi", BootMode::Uefi, &both[..1], &both[..]),
    ] {
        end(&mut c, "vm1", stop);
        let was = spec(&c).disks.clone();
        c.ok(restore("vm1", name, ""));
        c.ok(stop("vm1"));
        assert_eq!(volumes(&c), before, "a cancelled restore of {name}");
        assert_eq!(spec(&c).disks, was);

        c.ok(restore("vm1", name, ""));
        run_restore(&mut c, "vm1");
        assert_eq!(volumes(&c), after, "{name}");
        assert_eq!(spec(&c).boot(), mode);
    }
}

#[test]
fn cd_drive_requires_its_slots_to_be_free() {
    let mut c = cluster();
    let names: Vec<String> = (0..24).map(|at| format!("d{at}")).collect();
    for name in &names {
        c.ok(create_volume(name, "", 1 << 20));
    }
    c.ok(create_network("lan", 0, ""));
    let full = |boot, nics| {
        new_vm(boot, |spec| {
            spec.disks = names.iter().map(|name| disk(name)).collect();
            let nic = drover_proto::v1::VmNic {
                network: "lan".into(),
                ..Default::default()
            };
            spec.nics = vec![nic; nics];
        })
    };
    assert_eq!(c.fault(full(BootMode::Bios, 1)).field, "spec.disks");
    assert!(
        c.fault(full(BootMode::Uefi, 0))
            .message
            .contains("slot for the variables")
    );
    c.ok(full(BootMode::Direct, 1));
    for (change, field) in [(set_mode(BootMode::Bios), "boot"), (set_cd("setup.iso"), "cdrom")] {
        let fault = c.fault(change);
        assert!(
            fault.field == field && fault.message.contains("slot 25"),
            "{fault}"
        );
    }
}

#[test]
fn uefi_migration_requires_device_model_and_iso_but_not_firmware() {
    let mut c = running(BootMode::Uefi);
    let id = snapshot(&mut c, "before");
    type Change = fn(&mut HostSpec);
    let changes: [(Change, &str); 5] = [
        (|host| host.supports_firmware = false, "upgrade the agent"),
        (|host| host.device_model = 10, "need 11"),
        (
            |host| host.images.retain(|image| image.kind != "iso"),
            "ctl vm eject vm1",
        ),
        (
            |host| host.images.iter_mut().for_each(|image| image.blake3.push('x')),
            "differs",
        ),
        (
            |host| host.images.iter_mut().for_each(|image| image.blake3.clear()),
            "not been compared",
        ),
    ];
    for (change, words) in changes {
        register(&mut c, "host2", change);
        let fault = c.fault(plan("vm1", "host2"));
        assert!(fault.message.contains(words), "{fault}");
    }
    for host in HOSTS {
        register(&mut c, host, |host| host.firmware.clear());
    }
    c.clone().ok(plan("vm1", "host2"));
    c.clone().ok(restore("vm1", &id, "copy"));
    assert!(obstacle(&c).contains("ovmf"));
    for host in HOSTS {
        register(&mut c, host, |host| host.images.clear());
    }
    assert!(c.fault(restore("vm1", &id, "copy")).message.contains("setup.iso"));
}

#[test]
fn ejecting_a_host_local_cd_unblocks_failover() {
    let mut c = running(BootMode::Bios);
    for host in ["host2", "host3"] {
        register(&mut c, host, |host| host.images.clear());
    }
    c.ok(host_down("host1"));
    assert!(obstacle(&c).contains("`ctl vm eject vm1`"));
    c.ok(set_cd(""));
    assert_eq!(select_host(&c.state, spec(&c), Purpose::Start).unwrap(), "host2");
}

#[test]
fn cd_of_a_running_vm_can_change_unless_the_vm_is_busy() {
    let mut c = running(BootMode::Bios);
    assert_eq!(c.events_of(set_cd("setup.iso")), [""; 0]);
    c.ok(set_cd("tools.iso"));
    c.ok(set_cd(""));
    assert_eq!((spec(&c).cdrom_revision, spec(&c).cd_drive), (2, true));

    let mut migrating = c.clone();
    migrating.copying("vm1", "host2");
    assert_eq!(migrating.refused(set_cd("tools.iso")), Code::MigrationActive);
    let mut saving = c.clone();
    saving.ok(take("vm1", ""));
    assert_eq!(saving.refused(set_cd("tools.iso")), Code::SnapshotActive);
    register(&mut c, "host1", |host| host.images.clear());
    assert!(
        c.fault(set_cd("tools.iso"))
            .message
            .contains("host1, where the VM runs")
    );
}

#[test]
fn vm_without_firmware_gets_a_cd_drive_only_while_stopped() {
    let mut c = cluster();
    c.ok(create("vm1"));
    c.run("vm1", "host1");
    assert_eq!(c.refused(set_cd("setup.iso")), Code::DeviceMissing);
    end(&mut c, "vm1", stop);
    c.ok(set_cd("setup.iso"));
    c.ok(set_cd(""));
    assert!(spec(&c).cd_drive);
}

#[test]
fn restore_reinserts_the_cd_with_a_higher_revision_and_keeps_the_image() {
    let mut c = running(BootMode::Bios);
    let used_by = |c: &Cluster| check_image_unused(&c.state, "setup.iso").unwrap_err().message;
    assert!(used_by(&c).contains("VM vm1: remove the CD with `ctl vm eject VM`"));
    snapshot(&mut c, "before");
    c.ok(set_cd(""));
    assert!(used_by(&c).contains("snapshot s1 of vm1"));
    end(&mut c, "vm1", stop);
    c.ok(restore("vm1", "before", ""));
    assert_eq!(
        (spec(&c).cdrom.as_str(), spec(&c).cdrom_revision),
        ("setup.iso", 2)
    );
    assert_eq!(c.refused(set_cd("")), Code::RestoreActive);
    c.ok(stop("vm1"));
    assert_eq!((spec(&c).cdrom.as_str(), spec(&c).cdrom_revision), ("", 2));
}

#[test]
fn boot_once_applies_only_to_next_successful_boot() {
    use BootDevice::{Cdrom, Unspecified};
    // `boot_once` in the stored specification and in the agent's desired state.
    let once = |c: &Cluster| {
        let told = desired(&c.state, host_of(c.vm("vm1")))
            .vms
            .remove(0)
            .spec
            .unwrap();
        (spec(c).boot_once(), told.boot_once())
    };
    let mut c = running(BootMode::Bios);
    snapshot(&mut c, "before");
    c.ok(set_once(Cdrom));
    c.ok(report("host1", "vm1", 1, VmState::Running));
    assert_eq!(once(&c), (Cdrom, Unspecified));

    let id = c.copying("vm1", "host2");
    c.ok(commit(&id, "host2", "vm1", 2));
    c.ok(report("host2", "vm1", 2, VmState::Running));
    assert_eq!(once(&c), (Cdrom, Unspecified));
    end(&mut c, "vm1", stop);
    c.ok(restore("vm1", "before", ""));
    run_restore(&mut c, "vm1");
    assert_eq!(once(&c), (Cdrom, Unspecified));

    c.ok(fails(&c, Code::GuestReset));
    begin_run(&mut c);
    assert_eq!(once(&c), (Cdrom, Cdrom));
    c.ok(fails(&c, Code::VmmDied));
    c.ok(start("vm1"));
    begin_run(&mut c);
    assert_eq!(once(&c), (Cdrom, Cdrom), "the failed run never ran");

    // `boot_once` is consumed even if a reboot is the run's first report.
    let mut rebooted = c.clone();
    rebooted.ok(fails(&c, Code::GuestReset));
    begin_run(&mut rebooted);
    assert_eq!(once(&rebooted), (Unspecified, Unspecified));
    c.ok(report("host1", "vm1", c.epoch("vm1"), VmState::Running));
    assert_eq!(once(&c), (Unspecified, Unspecified));
}
