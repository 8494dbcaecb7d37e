//! Tests that the firmware, the boot order and the CD reach the VMM.

use drover_proto::Code;
use drover_proto::v1::*;
use serde_json::{Value, json};

use crate::fake_fleet::Call;
use crate::volume_tests::{volume, with_disks};
use crate::world::{World, run};

/// A desired state in which vm1 has no kernel, the disk `root` and the CD `setup.iso`.
fn with_cd(epoch: u64, boot: BootMode, change: impl FnOnce(&mut VmDesired)) -> HostDesired {
    let mut desired = with_disks(vec![volume("root", "default", false)]);
    let vm = &mut desired.vms[0];
    vm.epoch = epoch;
    let spec = vm.spec.as_mut().unwrap();
    spec.kernel.clear();
    (spec.boot, spec.cd_drive, spec.cdrom) = (boot.into(), true, "setup.iso".into());
    change(vm);
    desired
}

/// The configuration of the VMM that is started for this desired state.
async fn configured(world: &World, desired: HostDesired) -> Value {
    let folder = format!("e{}-start", desired.vms[0].epoch);
    world.fleet.say(|script| script.desired = desired);
    world.until_state(&folder, VmmState::Waiting).await;
    serde_json::from_slice(&std::fs::read(world.folder(&folder).join("config.json")).unwrap()).unwrap()
}

pub async fn firmware_that_is_installed_later_is_registered_and_boots_the_vm() {
    let world = World::new().await;
    let iso = world.config.images_dir.join("setup.iso");
    std::fs::write(&iso, "a CD").unwrap();
    let _agent = world.agent().await;
    let uefi = |epoch| {
        with_cd(epoch, BootMode::Uefi, |vm| {
            vm.volumes.push(volume("vm1-efivars", "default", false));
            let spec = vm.spec.as_mut().unwrap();
            (spec.uuid, spec.cdrom_revision) = ("0b7e5f6a-3c1d-8e2f-9a4b-5c6d7e8f9a0b".into(), 3);
            spec.set_boot_once(BootDevice::Cdrom);
            spec.disks.push(VmDisk {
                volume: "vm1-efivars".into(),
                uefi_variables: true,
                ..VmDisk::default()
            });
        })
    };
    world.fleet.say(|script| script.desired = uefi(1));
    let reason = world.fleet.until_vm(VmState::Failed, 1).await.reason.unwrap();
    assert_eq!(reason.code, Code::FirmwareUnusable.as_str(), "{}", reason.message);

    let folder = &world.config.firmware_dirs[0];
    std::fs::create_dir(folder).unwrap();
    let [code, variables] = ["OVMF_CODE_4M.fd", "OVMF_VARS_4M.fd"].map(|name| {
        std::fs::write(folder.join(name), "firmware").unwrap();
        folder.join(name).canonicalize().unwrap()
    });
    let has_uefi =
        |call: &Call| matches!(call, Call::Register(spec) if spec.firmware == ["uefi"]).then_some(());
    world.fleet.until("register with UEFI", has_uefi).await;
    let config = configured(&world, uefi(2)).await;
    assert_eq!(
        config["firmware"],
        json!({
            "files": {"uefi": {"code": code, "variables": variables}},
            "boot_slots": [26, 1],
            "reboot_slots": [1, 26],
            "uuid": "0b7e5f6a-3c1d-8e2f-9a4b-5c6d7e8f9a0b",
        })
    );
    assert_eq!(config["cd_drive"], json!({"path": iso, "revision": 3}));
    let disks = config["disks"].as_array().unwrap().iter();
    let disks: Vec<_> = disks
        .map(|disk| json!([disk["slot"], disk["uefi_variables"]]))
        .collect();
    assert_eq!(disks, [json!([1, null]), json!([2, true])]);
    // The serial number does not depend on the volume's name, which differs in a clone.
    assert_eq!(config["disks"][1]["serial"], "uefi-variables");
    assert_eq!(config["suggest_firmware"], Value::Null);
}

pub async fn auto_boot_mode_requests_firmware_detection_and_passes_boot_order() {
    for (first, cd_first) in [(BootDevice::Disk, Value::Null), (BootDevice::Cdrom, json!(true))] {
        let world = World::new().await;
        std::fs::write(world.config.images_dir.join("setup.iso"), "a CD").unwrap();
        let _agent = world.agent().await;
        let desired = with_cd(1, BootMode::Auto, |vm| {
            vm.spec.as_mut().unwrap().set_boot_once(first)
        });
        let config = configured(&world, desired).await;
        assert_eq!(
            json!([config["suggest_firmware"], config["firmware"]]),
            json!([true, null])
        );
        assert_eq!(config["disks"].as_array().map_or(0, Vec::len), 1);
        assert_eq!(config["cd_first"], cd_first);
    }
}

pub async fn cd_is_passed_to_a_sandboxed_vmm_or_reported_while_missing() {
    let world = World::caged().await;
    let _agent = world.agent().await;
    let set_cd = |image: &str, revision| {
        let mut desired = run(1, None);
        let spec = desired.vms[0].spec.as_mut().unwrap();
        (spec.cd_drive, spec.cdrom, spec.cdrom_revision) = (true, image.into(), revision);
        world.fleet.say(|script| {
            script.desired = desired;
            script.grants = vec![("vm1".into(), 1)];
        });
    };
    let until_reported = async |revision: u64, problem: Option<&str>| {
        let has = |call: &Call| {
            let Call::Vm(report) = call else { return None };
            let devices = report.devices.as_ref()?;
            let code = devices.cdrom_problem.as_ref().map(|why| why.code.as_str());
            ((devices.cdrom_revision, code) == (revision, problem)).then_some(())
        };
        world
            .fleet
            .until(&format!("CD {revision} with problem {problem:?}"), has)
            .await;
    };
    set_cd("", 4);
    until_reported(4, None).await;
    set_cd("setup.iso", 5);
    until_reported(4, Some("image_not_found")).await;
    let iso = world.config.images_dir.join("setup.iso");
    std::fs::write(&iso, "a CD").unwrap();
    until_reported(5, None).await;
    set_cd("", 6);
    until_reported(6, None).await;
    let asked = world.requests("e1-start").await;
    let mut asked: Vec<&str> = asked.lines().filter(|line| line.starts_with("cd")).collect();
    // Deduplicate, because the agent may repeat a request until it sees the VMM's new info.
    asked.dedup();
    assert_eq!(asked, [format!("cd 5 {}", iso.display()).as_str(), "cd 6 "]);
}
