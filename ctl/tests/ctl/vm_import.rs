//! `ctl vm import`: its options, compressed packages and lost answers. Tests with a real cluster cover the rest.

use std::process::Command;

use drover_proto::v1::{self, BootDevice, BootMode};

use crate::cluster::host;
use crate::fake::{Ended, Fake};
use crate::operation::operation;

/// Imports a VM while `call` gets no answer.
fn import(call: &'static str) -> (Fake, Ended) {
    let fake = Fake::start();
    let mut host1 = host("host1");
    let spec = host1.spec.as_mut().unwrap();
    (spec.pools, spec.firmware) = (vec!["default".into()], vec!["bios".into()]);
    fake.state().hosts = vec![host1];
    fake.state().operation = vec![operation(v1::OperationState::Running)];
    fake.state().unanswered_call = Some(call);
    let descriptor = r#"<Envelope xmlns="http://schemas.dmtf.org/ovf/envelope/1">
  <References><File id="f" href="db.raw"/></References>
  <DiskSection><Disk diskId="d" capacity="2097152"/></DiskSection>
  <VirtualSystem id="db"><VirtualHardwareSection>
    <Item><HostResource>/disk/d</HostResource><ResourceType>17</ResourceType></Item>
  </VirtualHardwareSection></VirtualSystem>
</Envelope>"#;
    let file = fake.dir.path().join("db.ovf");
    std::fs::write(&file, descriptor).unwrap();
    std::fs::write(fake.dir.path().join("db.raw"), "data").unwrap();
    let ended = fake.run(&format!("vm import {} --memory 64", file.display()));
    (fake, ended)
}

#[test]
fn a_failed_import_ends_its_operation_and_waits_for_the_cleanup() {
    let (fake, ended) = import("create_volume");
    assert!(
        ended.code == Some(5) && !ended.stderr.contains("delete"),
        "{ended:?}"
    );
    let calls = ["end_operation", "watch_operation", "delete_volume"].map(|call| fake.calls(call));
    assert_eq!(calls, [1, 2, 0]);
    assert_eq!(fake.state().created_within[0], "o7");
}

#[test]
fn the_operation_tells_that_a_vm_was_created_without_an_answer() {
    let (_, ended) = import("create_vm");
    assert!(
        ended.code == Some(0) && ended.stdout.contains("db is stopped"),
        "{ended:?}"
    );
}

/// A cluster with the network `lan`. `script` runs in a folder with an export of oVirt: `vm.ovf`, `system` and `data`.
fn with_export(script: &str) -> Fake {
    let fake = Fake::start();
    let mut host1 = host("host1");
    let spec = host1.spec.as_mut().unwrap();
    (spec.pools, spec.firmware) = (vec!["default".into()], vec!["bios".into(), "uefi".into()]);
    fake.state().hosts = vec![host1];
    fake.state().operation = vec![operation(v1::OperationState::Running)];
    fake.state().networks = vec![v1::Network {
        name: "lan".into(),
        ..Default::default()
    }];
    let descriptor = include_str!("../../fuzz/corpus/ovf/ovirt");
    std::fs::write(fake.dir.path().join("vm.ovf"), descriptor).unwrap();
    let ran = Command::new("sh")
        .args(["-ec", &format!("seq 9 >system; seq 5 >data; {script}")])
        .current_dir(fake.dir.path())
        .output()
        .unwrap();
    assert!(ran.status.success(), "{script}: {ran:?}");
    fake
}

fn run_import(fake: &Fake, arguments: &str) -> Ended {
    let mut ctl = fake.ctl(&format!("vm import {arguments}"));
    ctl.current_dir(fake.dir.path()).env("TMPDIR", fake.dir.path());
    Ended::new(ctl.output().unwrap())
}

/// Makes the export's disks empty, because the fake's hosts check no images.
const WITHOUT_FILES: &str = "sed -i 's/ovf:fileRef=\"f.\"//' vm.ovf";

/// Imports `vm.ovf`, and returns the VM and the notices.
fn imported(fake: &Fake, options: &str) -> (v1::VmSpec, String) {
    let ended = run_import(fake, &format!("vm.ovf {options}"));
    assert_eq!(ended.code, Some(0), "{ended:?}");
    let spec = fake.state().vms["wiki"].0.spec.clone();
    (spec.unwrap(), ended.stderr)
}

#[test]
fn firmware_boot_order_boot_disk_and_mac_reach_the_vm() {
    let fake = with_export(WITHOUT_FILES);
    let (spec, _) = imported(&fake, "--nic lan");
    assert_eq!(spec.boot(), BootMode::Uefi);
    assert_eq!(
        spec.boot_devices(),
        [BootDevice::Cdrom, BootDevice::Network, BootDevice::Disk]
    );
    assert_eq!(spec.nics[0].mac, "56:6f:12:34:00:07");
    let first = fake.state().volumes[0].clone();
    assert_eq!((&first.name, first.size_bytes), (&spec.disks[0].volume, 1 << 30));
}

#[test]
fn a_network_entry_of_the_boot_order_is_imported_if_it_can_work() {
    let fake = with_export(WITHOUT_FILES);
    for (options, lacks) in [
        ("--nic lan", None),
        ("--nic lan --boot bios", Some("UEFI")),
        ("", Some("a NIC")),
    ] {
        let ended = run_import(&fake, &format!("vm.ovf --dry-run {options}"));
        let order = ended
            .stdout
            .lines()
            .find(|line| line.starts_with("boot order"))
            .unwrap();
        assert_eq!(order.contains("network"), lacks.is_none(), "{ended:?}");
        let names_it = |what| ended.stdout.contains(&format!("boot order: it needs {what}"));
        assert!(lacks.is_none_or(names_it), "{ended:?}");
    }
}

#[test]
fn the_option_or_else_the_disk_decides_without_a_firmware_mark() {
    let script = format!("{WITHOUT_FILES}; sed -i /BiosType/d vm.ovf");
    for (options, expected) in [
        ("", BootMode::Auto),
        ("--boot bios", BootMode::Bios),
        ("--boot direct", BootMode::Direct),
    ] {
        let (spec, _) = imported(&with_export(&script), options);
        assert_eq!(spec.boot(), expected);
        assert_eq!(spec.boot_order.is_empty(), expected == BootMode::Direct);
    }
}

#[test]
fn a_quiet_import_still_names_a_mac_that_it_leaves_out() {
    let (_, notices) = imported(&with_export(WITHOUT_FILES), "-q");
    assert!(notices.contains("56:6f:12:34:00:07"), "{notices}");
}

#[test]
fn secure_boot_a_tpm_and_a_detached_disk_are_lost_only_with_consent() {
    let fake = with_export(
        "sed -i 's/<BiosType>2/<BiosType>3/; s/memballoon/tpm/; s/Plugged>true/Plugged>false/' vm.ovf",
    );
    let ended = run_import(&fake, "vm.ovf --without tpm");
    assert_eq!(ended.code, Some(2), "{ended:?}");
    for words in [
        "Secure Boot",
        "files \"data\"",
        "--without secure-boot,tpm,detached-disks",
    ] {
        assert!(ended.stderr.contains(words), "{ended:?}");
    }
    assert_eq!(fake.calls("import_image"), 0);
    let ended = run_import(&fake, "vm.ovf --dry-run --without secure-boot,tpm,detached-disks");
    assert!(ended.code == Some(0) && ended.stdout.contains("TPM"), "{ended:?}");
}

/// Packs the export as `a.ova`. Its data disk has whole blocks of zeros, and the manifest shows that all arrive.
const PACK: &str = "truncate -s 3M data; sha256sum vm.ovf system data >vm.mf; tar -cf a.ova vm.* data system";

#[test]
fn a_gzipped_ova_is_unpacked_and_verified() {
    for script in [
        "gzip <a.ova >b.ova",
        "(head -c 5000 a.ova | gzip; tail -c +5001 a.ova | gzip) >b.ova",
    ] {
        let ended = run_import(&with_export(&format!("{PACK}; {script}")), "b.ova --dry-run");
        assert!(
            ended.code == Some(0) && ended.stdout.contains("from system"),
            "{script}: {ended:?}"
        );
        assert!(!ended.stdout.contains("no digest"), "{ended:?}");
    }
}

#[test]
fn a_gzipped_file_that_is_no_whole_ova_is_refused() {
    for (script, words) in [
        ("gzip <a.ova | head -c -20 >b.ova", "truncated or damaged"),
        ("gzip <system >b.ova", "`ctl image import`"),
        ("touch ova.xml; tar -czf b.ova ova.xml", "is an XVA"),
    ] {
        let ended = run_import(&with_export(&format!("{PACK}; {script}")), "b.ova --dry-run");
        assert!(
            ended.code == Some(2) && ended.stderr.contains(words),
            "{script}: {ended:?}"
        );
    }
}

#[test]
fn a_team_is_told_that_it_cannot_import() {
    let (fake, _) = import("create_volume");
    fake.state().hidden_hosts = true;
    let file = fake.dir.path().join("db.ovf");
    for pool in ["", "--pool default"] {
        let ended = fake.run(&format!(
            "vm import {} --memory 64 --name other {pool}",
            file.display()
        ));
        assert_eq!(ended.code, Some(8), "{ended:?}");
        assert!(ended.stderr.contains("a team cannot import VMs"), "{ended:?}");
    }
}
