//! Tests that the default seed disk does not make cloud-init set up a used boot disk again.

use drover_proto::v1::command::Kind;
use drover_proto::v1::{CloudInit, HostSpec, VmSpec};

use crate::backups::restores::spec;
use crate::backups::support::halt;
use crate::common::*;
use crate::operations::conflict_samples::{able_host, message};
use crate::operations::steps::{clone_vm, settle};
use crate::recovery::restore::formed;

/// `disks` begins with the boot disk. `is_default`: the user has not asked for the seed disk.
fn create_with_seed(name: &str, disks: [&str; 2], is_default: bool) -> Kind {
    let spec = VmSpec {
        kernel: String::new(),
        disks: disks.map(|volume| message!(VmDisk, volume: volume)).into(),
        cloud_init: Some(CloudInit::default()),
        seed_only_if_new: is_default,
        ..vm_spec(name)
    };
    Kind::CreateVm(message!(CreateVm, spec: spec))
}

/// A VM has run with the volumes `used` and `data`, and none with `fresh`.
fn cluster() -> Cluster {
    let mut c = formed("prod", 1_000);
    c.ok(Kind::RegisterHost(HostSpec {
        supports_firmware: true,
        firmware: vec!["bios".into(), "uefi".into()],
        ..able_host("host1")
    }));
    for volume in ["used", "data", "fresh"] {
        c.ok(create_volume(volume, "", 1 << 20));
    }
    c.ok(create_with_disks("old", &["used", "data"]));
    c.run("old", "host1");
    halt(&mut c, "old");
    c.ok(delete("old"));
    c
}

#[test]
fn the_default_seed_is_omitted_only_if_the_boot_disk_was_used() {
    for (boot_disk, is_default, has_seed) in [
        ("used", true, false),
        ("used", false, true),
        ("fresh", true, true),
    ] {
        let mut c = cluster();
        c.ok(create_with_seed("web", [boot_disk, "data"], is_default));
        assert_eq!(
            spec(&c, "web").cloud_init.is_some(),
            has_seed,
            "{boot_disk} {is_default}"
        );
    }
}

#[test]
fn a_clone_gets_the_omitted_seed_unless_the_user_has_declined_it() {
    let mut c = cluster();
    c.ok(create_with_seed("web", ["used", "data"], true));
    for (clone, has_seed) in [("first", true), ("second", false)] {
        c.ok(clone_vm("web", clone));
        settle(&mut c);
        assert_eq!(spec(&c, clone).cloud_init.is_some(), has_seed);
        c.ok(update("web", |change| change.clear_cloud_init = true));
    }
}

#[test]
fn a_vm_without_a_seed_gets_the_addresses_that_its_guest_is_configured_for() {
    let mut c = cluster();
    c.ok(Kind::RegisterHost(HostSpec {
        supports_firmware: true,
        firmware: vec!["bios".into(), "uefi".into()],
        networks: vec!["net".into()],
        ..able_host("host1")
    }));
    c.ok(create_network("net", 5, "10.1.0.0/24"));
    let create = |c: &mut Cluster, name: &str, ip: &str, is_default: bool| {
        let Kind::CreateVm(mut create) = create_with_seed(name, ["used", "data"], is_default) else {
            unreachable!()
        };
        create.spec.as_mut().unwrap().nics = vec![message!(VmNic, network: "net", ip: ip)];
        c.ok(Kind::CreateVm(create));
        let nic = &spec(c, name).nics[0];
        (nic.mac.clone(), nic.ip.clone())
    };
    let former = create(&mut c, "first", "10.1.0.77", false);
    c.ok(delete("first"));
    assert_eq!(create(&mut c.clone(), "second", "", true), former);
    assert_eq!(
        create(&mut c.clone(), "second", "10.1.0.9", true),
        (former.0.clone(), "10.1.0.9".into())
    );
    let (mac, ip) = create(&mut c, "second", "", false);
    assert!(mac != former.0 && ip != former.1);
}
