//! The devices and the firmware of a VM, with the extensions of VMware and VirtualBox.

use roxmltree::Node;

use crate::error::{Result, quoted, refuse};
use crate::files::Files;
use crate::items::{Item, items};
use crate::machine::{Firmware, Machine, Nic};
use crate::units;
use crate::xml::{all, attribute, children, is_true};

/// Values of `ResourceType` (CIM_ResourceAllocationSettingData).
const PROCESSOR: u64 = 3;
const MEMORY: u64 = 4;
const ETHERNET: u64 = 10;
const CD_DRIVES: [u64; 2] = [15, 16];
const DISKS: [u64; 2] = [17, 31];
/// IDE, SCSI and others such as SATA. They only determine the order of the disks.
const CONTROLLERS: [u64; 3] = [5, 6, 20];
/// VMware's keys for Secure Boot.
const SECURE_BOOT: [&str; 2] = ["bootOptions.efiSecureBootEnabled", "uefi.secureBoot.enabled"];

/// Enters the hardware of `system` into `machine`, which has its name and configuration.
pub(crate) fn read(system: Node<'_, '_>, files: &Files<'_, '_>, machine: &mut Machine) -> Result<()> {
    let Some(section) = children(system, "VirtualHardwareSection").next() else {
        let name = quoted(&machine.name);
        refuse!("VM {name} has no VirtualHardwareSection; export it again");
    };
    let items = items(section, machine.configuration.as_deref())?;
    let mut ordered: Vec<&Item<'_>> = items.iter().collect();
    ordered.sort_by_cached_key(|item| {
        DISKS
            .contains(&item.resource_type())
            .then(|| position(item, &items))
    });
    let mut adapters = virtualbox_macs(system).into_iter();
    for item in ordered {
        match item.resource_type() {
            PROCESSOR => {
                machine.vcpus = Some(units::number("the number of CPUs", item.get("VirtualQuantity"))?);
            }
            MEMORY => {
                let unit = Some(item.get("AllocationUnits")).filter(|unit| !unit.is_empty());
                let bytes = units::bytes("the memory", item.get("VirtualQuantity"), unit.unwrap_or("MB"))?;
                machine.memory_mib = Some(bytes.div_ceil(1 << 20));
            }
            ETHERNET => add_nic(item, adapters.next().unwrap_or_default(), machine),
            kind if DISKS.contains(&kind) => add_disk(item, files, machine)?,
            kind if CD_DRIVES.contains(&kind) => add_cd(item, files, machine)?,
            kind if CONTROLLERS.contains(&kind) => {}
            _ if item.get("ResourceSubType") == "vmware.vtpm" => machine.ignored.push("TPM".to_owned()),
            _ => machine.ignored.push(format!("device {}", quoted(item.label()))),
        }
    }
    read_firmware(system, section, machine);
    Ok(())
}

/// Sorts disks by the kind of their controller, in the order in which the kinds first occur, then by the controller's
/// address, and then by their own.
fn position(disk: &Item<'_>, items: &[Item<'_>]) -> (usize, Option<u64>, usize, Option<u64>) {
    let is_parent = |item: &Item<'_>| {
        CONTROLLERS.contains(&item.resource_type()) && item.get("InstanceID") == disk.get("Parent")
    };
    let address = disk.number("AddressOnParent");
    let Some(at) = items.iter().position(is_parent) else {
        return (usize::MAX, None, 0, address);
    };
    let controller = &items[at];
    let is_same_kind = |item: &Item<'_>| item.resource_type() == controller.resource_type();
    let kind = items.iter().position(is_same_kind).unwrap_or(at);
    (kind, controller.number("Address"), at, address)
}

fn add_disk(item: &Item<'_>, files: &Files<'_, '_>, machine: &mut Machine) -> Result<()> {
    let resource = item.get("HostResource");
    let Some(disk) = files.resolve(resource)? else {
        refuse!(
            "disk {} is not in the package: its HostResource is {}, expected ovf:/disk/ID; export the VM with its disks",
            quoted(item.label()),
            quoted(resource)
        );
    };
    machine.disks.push(disk);
    Ok(())
}

fn add_cd(item: &Item<'_>, files: &Files<'_, '_>, machine: &mut Machine) -> Result<()> {
    let Some(file) = files
        .resolve(item.get("HostResource"))?
        .and_then(|disk| disk.file)
    else {
        return Ok(());
    };
    let why = match (&machine.cd, file.is_gzip) {
        (None, false) => {
            machine.cd = Some(file);
            return Ok(());
        }
        (Some(_), _) => "a VM has one drive",
        (None, true) => "it is compressed",
    };
    machine.ignored.push(format!("CD {}: {why}", quoted(&file.href)));
    Ok(())
}

fn add_nic(item: &Item<'_>, virtualbox_mac: &str, machine: &mut Machine) {
    let address = Some(item.get("Address")).filter(|address| !address.is_empty());
    let address = address.unwrap_or(virtualbox_mac);
    let mac = units::mac(address);
    if mac.is_none() && !address.is_empty() {
        machine
            .ignored
            .push(format!("invalid MAC address {}", quoted(address)));
    }
    let network = item.get("Connection").to_owned();
    machine.nics.push(Nic { network, mac });
}

/// VirtualBox writes an item for each enabled adapter, but the MAC addresses only into its own section.
fn virtualbox_macs<'a>(system: Node<'a, '_>) -> Vec<&'a str> {
    let mut adapters = all(system, &["Machine", "Hardware", "Network", "Adapter"]);
    adapters.retain(|adapter| is_true(attribute(*adapter, "enabled")));
    adapters
        .sort_by_cached_key(|adapter| attribute(*adapter, "slot").and_then(|slot| slot.parse::<u32>().ok()));
    let mac = |adapter| attribute(adapter, "MACAddress").unwrap_or_default();
    adapters.into_iter().map(mac).collect()
}

fn read_firmware(system: Node<'_, '_>, section: Node<'_, '_>, machine: &mut Machine) {
    let vmware = |key: &str| {
        let mut settings = children(section, "Config").chain(children(section, "ExtraConfig"));
        attribute(
            settings.find(|node| attribute(*node, "key") == Some(key))?,
            "value",
        )
    };
    let virtualbox = |name: &str| attribute(*all(system, &["Machine", "Hardware", name]).first()?, "type");
    // VirtualBox also has EFI32, EFI64 and EFIDUAL.
    let mut marks = [vmware("firmware"), virtualbox("Firmware")].into_iter().flatten();
    if marks.any(|mark| mark.to_ascii_lowercase().contains("efi")) {
        machine.firmware = Firmware::Uefi;
    }
    if SECURE_BOOT.iter().any(|key| is_true(vmware(key))) {
        machine.ignored.push("Secure Boot".to_owned());
    }
    if virtualbox("TrustedPlatformModule").is_some_and(|kind| kind != "None") {
        machine.ignored.push("TPM".to_owned());
    }
}
