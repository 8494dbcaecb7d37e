//! From a kernel image to a vCPU's first instruction.
//!
//! ```text
//!   file ──image──► ELF with a PVH note ─► 32-bit protected mode, %ebx = start info   (Xen, docs/misc/pvh.pandoc)
//!                   ELF without         ─► 64-bit mode, %rsi = zero page              (Linux, Documentation/arch/x86/boot.rst,
//!                   bzImage             ─► 64-bit mode, %rsi = zero page               "64-bit boot protocol")
//! ```
//!
//! Low memory that the VMM fills in; kernel and initial RAM disk lie above 1 MiB:
//!
//! ```text
//!   0x0500  GDT                     0x9000   page tables, 6 pages: the first 4 GiB, one to one
//!   0x6000  PVH start info          0x20000  command line
//!   0x6800  PVH memory map          0x9fc00  multiprocessor table, to 0xa0000
//!   0x7000  Linux zero page         0xe0000  ACPI tables
//!                                   0xef008  VM generation ID
//!                                   0x100000 first byte a kernel may use
//! ```
//!
//! The files are images of the host's, or what the VM's first disk is configured to boot ([`disk`]). A VM with
//! [`firmware`] needs none of this.
//!
//! A file that is not a kernel, or lies about itself, is refused as `kernel_invalid` with what is wrong; nothing in a file can
//! make this code read or write outside the file and the guest.

pub mod acpi;
pub mod bzimage;
pub mod disk;
pub mod elf;
pub mod firmware;
pub mod image;
pub mod mptable;
pub mod params;
pub mod part;
pub mod start;

use std::fs::File;
use std::io::{self, Read, Seek};
use std::path::{Path, PathBuf};

use drover_migration::vm::Layout;
use drover_proto::{ApiError, Code, slots};
use vm_memory::{Bytes, GuestAddress};

use self::disk::firmware_needed;
use self::image::Kernel;
use self::params::{BootInfo, Initrd};
use self::start::Entry;
use crate::block::disk::Disk;
use crate::block::storage::Storage;
use crate::config::{CMDLINE_BYTES_MAX, Config};
use crate::devices::device_manager::{DeviceSpec, DeviceSpecs};
use crate::memory::Memory;
use crate::memory::backing::PAGE;

/// Address of the GDT.
pub const GDT: u64 = 0x500;
/// Address of the PVH start info.
pub const START_INFO: u64 = 0x6000;
/// Address of the PVH memory map.
pub const PVH_MEMMAP: u64 = 0x6800;
/// Address of the Linux zero page.
pub const ZERO_PAGE: u64 = 0x7000;
/// Address of the page tables.
pub const PAGE_TABLES: u64 = 0x9000;
/// Address of the command line.
pub const CMDLINE: u64 = 0x20000;
/// End of usable low memory, and address of the multiprocessor table.
pub const MP_TABLE: u64 = 0x9_fc00;
/// Address of the ACPI tables: in the range that a kernel searches by itself.
pub const ACPI: u64 = 0xe_0000;
/// End of the legacy hole: no part of an image may be loaded below.
pub const HIGH_START: u64 = 0x10_0000;

/// Largest kernel image, bytes.
pub const KERNEL_BYTES_MAX: u64 = 256 << 20;
/// Largest initial RAM disk, bytes.
pub const INITRD_BYTES_MAX: u64 = 1 << 30;

/// The fault of a kernel image.
pub(crate) fn invalid(message: impl Into<String>) -> ApiError {
    ApiError::new(Code::KernelInvalid, message).field("kernel")
}

/// An opened image file, not read yet.
#[derive(Debug)]
struct Image {
    file: File,
    path: PathBuf,
    field: &'static str,
}

impl Image {
    fn open(path: &Path, field: &'static str) -> Result<Self, ApiError> {
        let fault = |error: io::Error| unreadable(path, field, &error.to_string());
        Ok(Self {
            file: File::open(path).map_err(fault)?,
            path: path.to_owned(),
            field,
        })
    }

    /// Reads the whole file, at most `max` bytes.
    fn read_bounded(&self, max: u64) -> Result<Vec<u8>, ApiError> {
        let fault = |what: &str| unreadable(&self.path, self.field, what);
        let mut bytes = Vec::new();
        (&self.file).rewind().map_err(|error| fault(&error.to_string()))?;
        (&self.file)
            .take(max + 1)
            .read_to_end(&mut bytes)
            .map_err(|error| fault(&error.to_string()))?;
        if bytes.len() as u64 > max {
            return Err(fault(&format!("larger than {max} bytes")));
        }
        Ok(bytes)
    }
}

fn unreadable(path: &Path, field: &str, what: &str) -> ApiError {
    ApiError::new(Code::KernelInvalid, format!("{field} {}: {what}", path.display())).field(field)
}

/// The boot source of a VM.
#[derive(Debug)]
pub struct Images(Source);

#[derive(Debug)]
enum Source {
    /// Images on the host.
    Files { kernel: Image, initrd: Option<Image> },
    /// The VM's first disk.
    FirstDisk,
}

impl Images {
    /// Opens the files named by `config`.
    pub fn open(config: &Config) -> Result<Self, ApiError> {
        let Some(kernel) = &config.kernel else {
            return Ok(Self(Source::FirstDisk));
        };
        let initrd = config.initrd.as_deref().map(|path| Image::open(path, "initrd"));
        Ok(Self(Source::Files {
            kernel: Image::open(kernel, "kernel")?,
            initrd: initrd.transpose()?,
        }))
    }

    /// Reads what is to be booted; a VM that boots from its disk has it in `device_specs`.
    pub fn read(&self, config: &Config, device_specs: &DeviceSpecs) -> Result<Bootable, ApiError> {
        self.read_from(config, &BootDisks::of(device_specs))
    }

    /// [`Self::read`] for a VM with these disks.
    pub(crate) fn read_from(&self, config: &Config, disks: &BootDisks<'_>) -> Result<Bootable, ApiError> {
        match &self.0 {
            Source::Files { kernel, initrd } => {
                let initrd = initrd
                    .as_ref()
                    .map(|initrd| initrd.read_bounded(INITRD_BYTES_MAX));
                Ok(Bootable {
                    kernel: kernel.read_bounded(KERNEL_BYTES_MAX)?,
                    initrd: initrd.transpose()?.unwrap_or_default(),
                    cmdline: config.cmdline.clone(),
                    from: None,
                })
            }
            Source::FirstDisk if config.suggest_firmware => read_disk_or_suggest(config, disks),
            Source::FirstDisk => read_disk(config, disks),
        }
    }
}

/// The images to load into a guest.
#[derive(Debug)]
pub struct Bootable {
    kernel: Vec<u8>,
    /// Empty: none.
    initrd: Vec<u8>,
    cmdline: String,
    /// The kernel's path on the disk, if it came from one.
    from: Option<String>,
}

/// The storage that a VM may boot from.
pub(crate) struct BootDisks<'a> {
    /// Its disks with their slots, in the order of its configuration.
    pub(crate) disks: Vec<(Option<usize>, &'a Disk)>,
    /// The CD in its drive.
    pub(crate) cd: Option<&'a dyn Storage>,
}

impl<'a> BootDisks<'a> {
    fn of(device_specs: &'a DeviceSpecs) -> Self {
        let (mut disks, mut cd) = (Vec::new(), None);
        for (slot, spec) in device_specs {
            match spec {
                DeviceSpec::Disk(disk, _) => disks.push((*slot, disk)),
                DeviceSpec::CdDrive(Some(own), _) => cd = Some(own as &dyn Storage),
                _ => {}
            }
        }
        Self { disks, cd }
    }

    /// The first disk, which is never the seed disk, and its device in Linux, which names disks in the order of their slots.
    fn first(&self) -> Option<(&'a Disk, String)> {
        let is_seed = |slot: &Option<usize>| *slot == Some(slots::SEED as usize);
        let (first, disk) = self.disks.iter().find(|(slot, _)| !is_seed(slot))?;
        let before = self
            .disks
            .iter()
            .filter(|(slot, _)| slot.is_some() && slot < first);
        let letter = ('a'..='z').nth(before.count()).unwrap_or('a');
        Some((disk, format!("/dev/vd{letter}")))
    }
}

/// [`read_disk`] for a VM that has not chosen its boot mode: the error names the firmware that it needs.
fn read_disk_or_suggest(config: &Config, disks: &BootDisks<'_>) -> Result<Bootable, ApiError> {
    let (disk, cd) = (disks.first().map(|(disk, _)| disk as &dyn Storage), disks.cd);
    if config.cd_first
        && let Some(needed) = firmware_needed::for_cd(disk, cd)
    {
        return Err(needed);
    }
    read_disk(config, disks).map_err(|fault| match fault.code {
        Code::BootNotFound => firmware_needed::explain(disk, cd, &fault.message),
        _ => fault,
    })
}

fn read_disk(config: &Config, disks: &BootDisks<'_>) -> Result<Bootable, ApiError> {
    let Some((first, device)) = disks.first() else {
        let message = "the VM has neither a kernel nor a disk to boot from";
        return Err(ApiError::new(Code::BootNotFound, message).field("disks"));
    };
    let name = first.path().display().to_string();
    let found = disk::find_on(first, &name, &device)?;
    let cmdline = disk::cmdline(&found.cmdline, &config.cmdline);
    tracing::info!(disk = name, kernel = found.name, cmdline, "booting from the disk");
    if cmdline.len() > CMDLINE_BYTES_MAX || cmdline.contains('\0') {
        let message = format!(
            "the kernel command line of disk {name} and the VM has {} bytes in total, must have at most \
             {CMDLINE_BYTES_MAX} and no zero byte",
            cmdline.len()
        );
        return Err(ApiError::new(Code::KernelInvalid, message).field("cmdline"));
    }
    Ok(Bootable {
        kernel: found.kernel,
        initrd: found.initrd,
        cmdline,
        from: Some(format!("{}, disk {name}", found.name)),
    })
}

/// A copy of `bytes` to be loaded at a guest address.
struct Placed<'a> {
    gpa: u64,
    bytes: &'a [u8],
}

/// Loads the images into `memory` for this number of vCPUs; returns the entry point of the first.
pub fn load(memory: &Memory, bootable: &Bootable, vcpus: u32) -> Result<Entry, ApiError> {
    let Bootable {
        kernel,
        initrd,
        cmdline,
        from,
    } = bootable;
    let loaded = load_bytes(memory, kernel, Some(initrd), cmdline, vcpus);
    loaded.map_err(|fault| match from {
        None => fault,
        Some(from) => ApiError {
            message: format!("{from}: {}", fault.message),
            ..fault
        },
    })
}

/// Replaces the ACPI tables that [`load`] has written, those of the first device model, with those of the VM of `config`.
pub fn describe_device_model(memory: &Memory, config: &Config) -> Result<(), ApiError> {
    let tables = acpi::build(config.vcpus, config.max_vcpus, config.offered_device_model());
    put(memory, ACPI, &tables)
}

/// Loads images: see [`load`].
pub fn load_bytes(
    memory: &Memory,
    kernel: &[u8],
    initrd: Option<&[u8]>,
    cmdline: &str,
    vcpus: u32,
) -> Result<Entry, ApiError> {
    let layout = memory.layout();
    let low_end = layout[0].len;
    let kernel = image::parse(kernel)?;
    let mut kernel_end = HIGH_START;
    for part in kernel.parts(low_end)? {
        kernel_end = kernel_end.max(part.end);
        put(memory, part.gpa, part.bytes)?;
    }
    let initrd = initrd
        .filter(|bytes| !bytes.is_empty())
        .map(|bytes| place_initrd(bytes, kernel_end, low_end.min(kernel.initrd_end_max())))
        .transpose()?;
    if let Some(initrd) = &initrd {
        put(memory, initrd.gpa, initrd.bytes)?;
    }
    let info = BootInfo {
        layout,
        cmdline,
        initrd: initrd.as_ref().map(|placed| Initrd {
            gpa: placed.gpa,
            bytes: placed.bytes.len() as u64,
        }),
    };
    write_boot_info(memory, &kernel, &info, vcpus)
}

fn write_boot_info(memory: &Memory, kernel: &Kernel, info: &BootInfo, vcpus: u32) -> Result<Entry, ApiError> {
    put(memory, CMDLINE, info.cmdline.as_bytes())?;
    put(memory, CMDLINE + info.cmdline.len() as u64, &[0])?;
    put(memory, MP_TABLE, &mptable::build(vcpus))?;
    put(
        memory,
        ACPI,
        &acpi::build(vcpus, None, drover_vmm_config::DEVICE_MODEL_FIRST),
    )?;
    let entry = match *kernel {
        Kernel::Elf(ref elf) => match elf.pvh_entry {
            Some(entry) => Entry::Pvh { entry },
            None => Entry::Linux64 { entry: elf.entry },
        },
        Kernel::BzImage(ref bz) => Entry::Linux64 {
            entry: bz.load_gpa + bzimage::ENTRY_64,
        },
    };
    match entry {
        Entry::Pvh { .. } => {
            let (start, memmap) = params::pvh(info);
            put(memory, START_INFO, &start)?;
            put(memory, PVH_MEMMAP, &memmap)?;
        }
        Entry::Linux64 { .. } => {
            let header = match kernel {
                Kernel::BzImage(bz) => Some(bz.setup_header),
                Kernel::Elf(_) => None,
            };
            put(memory, ZERO_PAGE, &params::zero_page(info, header))?;
            put(memory, PAGE_TABLES, &start::page_tables())?;
        }
    }
    put(memory, GDT, &start::gdt(entry))?;
    Ok(entry)
}

/// As high as possible, page-aligned.
fn place_initrd(bytes: &[u8], kernel_end: u64, end_max: u64) -> Result<Placed<'_>, ApiError> {
    let len = bytes.len() as u64;
    let gpa = end_max
        .checked_sub(len)
        .map(|gpa| gpa / PAGE * PAGE)
        .filter(|&gpa| gpa >= kernel_end);
    gpa.map(|gpa| Placed { gpa, bytes }).ok_or_else(|| {
        let room = end_max.saturating_sub(kernel_end);
        let message = format!(
            "the initial RAM disk has {len} bytes, but only {room} bytes are free beside the kernel; give \
             the VM more memory"
        );
        ApiError::new(Code::KernelInvalid, message).field("initrd")
    })
}

fn put(memory: &Memory, gpa: u64, bytes: &[u8]) -> Result<(), ApiError> {
    memory
        .mapped()
        .write_slice(bytes, GuestAddress(gpa))
        .map_err(|error| {
            invalid(format!(
                "{} bytes at {gpa:#x} do not fit the guest's memory: {error}",
                bytes.len()
            ))
        })
}

/// Usable memory as (start, length): below the multiprocessor table, from 1 MiB to the hole, beyond the hole.
pub(crate) fn usable(layout: &Layout) -> Vec<(u64, u64)> {
    let mut ranges = vec![(0, MP_TABLE)];
    for region in layout {
        let start = region.gpa.max(HIGH_START);
        ranges.push((start, region.gpa + region.len - start));
    }
    ranges
}

#[cfg(test)]
mod tests {
    use super::*;

    const CODE: [u8; 100] = [0xf4; 100];

    #[test]
    fn an_initial_ram_disk_is_page_aligned_at_the_highest_address() {
        let memory = Memory::new(16 << 20, true).expect("memory is there");
        let kernel = elf::tests::build(0x20_0000, &CODE, true);
        let initrd: Vec<u8> = (0..10_000u32).map(|i| u8::try_from(i % 251).unwrap()).collect();
        let entry = load_bytes(&memory, &kernel, Some(&initrd), "quiet", 1).unwrap();
        assert_eq!(entry, Entry::Pvh { entry: 0x20_0000 });
        let mut found = vec![0; initrd.len()];
        let gpa = (16 << 20) - 3 * PAGE;
        memory.mapped().read_slice(&mut found, GuestAddress(gpa)).unwrap();
        assert_eq!(found, initrd);
        let module: u64 = memory.mapped().read_obj(GuestAddress(START_INFO + 56)).unwrap();
        assert_eq!(module, gpa);
    }

    #[test]
    fn images_too_large_for_the_guest_are_refused_with_their_field() {
        let memory = Memory::new(16 << 20, true).expect("memory is there");
        let fault = |kernel: &[u8], initrd: Option<&[u8]>| {
            load_bytes(&memory, kernel, initrd, "", 1).unwrap_err().field
        };
        let good = elf::tests::build(0x20_0000, &CODE, true);
        assert_eq!(fault(&good, Some(&vec![0; 15 << 20])), "initrd");
        assert_eq!(fault(&elf::tests::build(0x9000, &CODE, true), None), "kernel");
        assert_eq!(fault(&elf::tests::build(16 << 20, &CODE, true), None), "kernel");
    }
}
