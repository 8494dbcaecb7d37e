//! Tests the boot device `network`: which VMs can have it, and which hosts start them.

use drover_proto::Code;
use drover_proto::v1::command::Kind;
use drover_proto::v1::{BootDevice, BootMode, CreateVm, HostSpec, RaiseFeatureLevel, VmDisk, VmNic, VmSpec};
use drover_state::levels::{BOOT_CHOICES, level_of};
use drover_state::limits::MODEL_GUESTS;
use drover_state::placement::{Purpose, select_host};

use crate::common::*;

/// A cluster in which host1 can boot from the network. host2 has too old a VMM, and host3 too old an agent.
fn cluster() -> Cluster {
    let mut c = Cluster::new();
    c.ok(Kind::RaiseFeatureLevel(RaiseFeatureLevel { level: BOOT_CHOICES }));
    c.ok(create_network("lan", 0, ""));
    register(&mut c, "host1", MODEL_GUESTS, true);
    register(&mut c, "host2", MODEL_GUESTS - 1, true);
    register(&mut c, "host3", MODEL_GUESTS, false);
    c
}

fn register(c: &mut Cluster, host: &str, device_model: u32, supports_network_boot: bool) {
    c.ok(Kind::RegisterHost(HostSpec {
        device_model,
        supports_network_boot,
        ..host_with_firmware(host)
    }));
}

/// vm1 with a NIC, and the network first in its boot order.
fn new_vm(boot: BootMode, change: impl FnOnce(&mut VmSpec)) -> Kind {
    let mut spec = VmSpec {
        kernel: String::new(),
        boot: boot.into(),
        boot_order: vec![BootDevice::Network.into()],
        nics: vec![VmNic {
            network: "lan".into(),
            ..VmNic::default()
        }],
        ..vm_spec("vm1")
    };
    change(&mut spec);
    Kind::CreateVm(CreateVm {
        spec: Some(spec),
        start: true,
    })
}

fn spec(c: &Cluster) -> &VmSpec {
    c.vm("vm1").spec.as_ref().unwrap()
}

fn once_from_network() -> Kind {
    update("vm1", |asked| asked.boot_once = Some(BootDevice::Network.into()))
}

#[test]
fn network_boot_needs_feature_level_3() {
    assert_eq!(level_of(&new_vm(BootMode::Uefi, |_| ())), BOOT_CHOICES);
    assert_eq!(level_of(&once_from_network()), BOOT_CHOICES);
}

#[test]
fn one_time_network_boot_does_not_select_the_boot_mode() {
    let mut c = cluster();
    c.ok(create_volume("system", "", 8 << 20));
    c.ok(new_vm(BootMode::Auto, |spec| {
        spec.boot_order.clear();
        spec.disks = vec![VmDisk {
            volume: "system".into(),
            ..VmDisk::default()
        }];
    }));
    assert_eq!(c.refused(once_from_network()), Code::InvalidArgument);
    assert_eq!(spec(&c).boot(), BootMode::Auto);
}

#[test]
fn network_boot_selects_uefi_and_rejects_unsupported_specs() {
    let mut c = cluster();
    for (create, words) in [
        (new_vm(BootMode::Bios, |_| ()), "only UEFI"),
        (
            new_vm(BootMode::Auto, |spec| spec.kernel = "probe".into()),
            "only UEFI",
        ),
        (new_vm(BootMode::Uefi, |spec| spec.nics.clear()), "no NIC"),
        (
            new_vm(BootMode::Uefi, |spec| spec.boot_order = vec![3, 3]),
            "network twice",
        ),
        (
            new_vm(BootMode::Uefi, |spec| spec.boot_order = vec![4]),
            "3 (network), got 4",
        ),
    ] {
        let fault = c.fault(create);
        assert!(
            fault.field == "spec.boot_order" && fault.message.contains(words),
            "{fault}"
        );
    }
    c.ok(new_vm(BootMode::Unspecified, |_| ()));
    assert_eq!(spec(&c).boot(), BootMode::Uefi);
    assert!(spec(&c).variables_volume().is_some());

    let to_bios = |order: &[i32]| {
        update("vm1", |asked| {
            asked.set_boot(BootMode::Bios);
            asked.boot_order = order.to_vec();
        })
    };
    assert_eq!(c.fault(to_bios(&[])).field, "boot_order");
    c.ok(to_bios(&[BootDevice::Disk.into()]));
    assert_eq!(c.fault(once_from_network()).field, "boot_once");
}

#[test]
fn network_boot_needs_a_new_host_to_start_but_not_to_migrate() {
    let mut c = cluster();
    c.ok(new_vm(BootMode::Uefi, |_| ()));
    for (host, words) in [("host2", "network boot needs 12"), ("host3", "agent is too old")] {
        let fault = c.fault(place("vm1", host, c.epoch("vm1")));
        assert!(fault.message.contains(words), "{fault}");
    }
    assert!(select_host(&c.state, spec(&c), Purpose::Start).is_ok());
    c.run("vm1", "host1");
    c.ok(plan("vm1", "host3"));
}

#[test]
fn enabling_network_boot_is_rejected_if_no_host_supports_it() {
    let mut c = cluster();
    register(&mut c, "host1", MODEL_GUESTS - 1, true);
    c.ok(new_vm(BootMode::Uefi, |spec| spec.boot_order.clear()));
    let fault = c.fault(once_from_network());
    assert_ne!(fault.code, Code::InvalidArgument);
    assert!(fault.message.contains("network boot"), "{fault}");
}

#[test]
fn a_vm_without_a_random_number_device_gets_one_when_it_boots_from_the_network() {
    let mut c = cluster();
    register(&mut c, "host2", 1, false);
    c.ok(new_vm(BootMode::Uefi, |spec| spec.boot_order.clear()));
    c.ok(once_from_network());
    assert!(!spec(&c).rng);
    c.run("vm1", "host1");
    assert!(spec(&c).rng && !spec(&c).has_network_entry());
}
