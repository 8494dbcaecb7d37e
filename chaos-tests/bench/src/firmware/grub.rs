//! The time from a VMM's start to GRUB's menu on the serial port.
//!
//! Both sides have the same firmware files, memory and devices: one vCPU, `ramfb`, a CD drive on virtio-scsi and no NIC. Each
//! UEFI boot is a first boot, in which OVMF writes its variables.

use std::fs;
use std::path::Path;
use std::time::Instant;

use anyhow::{Context, Result};

use super::{Firmware, MEMORY_MIB, await_text, new_variables_volume};
use crate::beside::ours::Ours;
use crate::beside::qemu::Qemu;
use crate::beside::{Bench, GuestSetup, Vm};
use crate::result::Side;

/// The beginning of the menu's entry.
const MENU: &str = "Started by";

/// QEMU's devices. `vapic` is an option ROM that our VMs do not have.
const QEMU_DEVICES: &str = "-vga none -device ramfb -global kvm-apic.vapic=off -boot strict=on \
    -device virtio-scsi-pci,disable-legacy=on -device scsi-cd,drive=cd,bootindex=0";

/// Boots `side` once.
pub fn seconds(bench: &Bench<'_>, firmware: Firmware, iso: &Path, side: Side) -> Result<f64> {
    let setup = GuestSetup {
        memory_mib: MEMORY_MIB,
        ..GuestSetup::default()
    };
    let until_menu =
        |begun: Instant, vm: &mut dyn Vm| await_text(vm, MENU).map(|()| begun.elapsed().as_secs_f64());
    if side == Side::Qemu {
        let arguments = qemu_arguments(bench, firmware, iso)?;
        return until_menu(Instant::now(), &mut Qemu::start_pc(bench, &setup, &arguments)?);
    }
    let variables = (firmware == Firmware::Uefi)
        .then(|| new_variables_volume(bench))
        .transpose()?;
    let begun = Instant::now();
    let mut vm = Ours::launch(bench, "ours", &setup, |config| {
        firmware.configure(config, Some(iso), variables.as_deref());
    })?;
    vm.grant(1)?;
    until_menu(begun, &mut vm)
}

fn qemu_arguments(bench: &Bench<'_>, firmware: Firmware, iso: &Path) -> Result<Vec<String>> {
    let [code, second] = firmware.files();
    let mut arguments: Vec<String> = QEMU_DEVICES.split_whitespace().map(str::to_owned).collect();
    let mut add = |option: &str, value: &str| arguments.extend([option, value].map(str::to_owned));
    let drive = |options: &str, file: &Path| format!("{options},format=raw,file={}", file.display());
    add("-drive", &drive("if=none,id=cd,media=cdrom", iso));
    match firmware {
        Firmware::Bios => {
            add("-bios", code);
            // `ramfb` looks for the video BIOS by its name, in this folder.
            add("-L", second.rsplit_once('/').unwrap_or_default().0);
        }
        Firmware::Uefi => {
            let variables = bench.subfolder("variables")?.join("flash.fd");
            fs::copy(second, &variables).with_context(|| format!("copying {second}"))?;
            add("-drive", &drive("if=pflash,readonly=on", Path::new(code)));
            add("-drive", &drive("if=pflash", &variables));
        }
    }
    Ok(arguments)
}
