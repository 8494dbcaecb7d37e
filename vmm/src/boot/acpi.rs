//! The ACPI tables: they describe the CPUs, the interrupt controllers and the power-off register to the guest.
//!
//! Kernels of stock distributions are built without support for the multiprocessor table and need these; that table
//! remains for small kernels without an ACPI interpreter. Source: ACPI Specification 6.4, chapter 5.
//!
//! ```text
//!   RSDP ─► XSDT ─► FADT ─► DSDT: \_S5, the PCI root and its slots, the hot-plug event, processors
//!              │        └──► FACS
//!              ├──► MADT: local APICs, the I/O APIC, differences to ISA's interrupts
//!              └──► WDAT: the watchdog, from device model 12
//! ```
//!
//! The PCI root describes its address windows and how it is configured; the guest enumerates the devices itself.
//! Its table of interrupt pins (`_PRT`) exists from device model 12, like pvpanic, the generation ID and the processor
//! objects. There is no MCFG, since there is no extended configuration space.
//!
//! Slots can be plugged and unplugged while the guest runs (6.3): on general-purpose event 1 the interpreter reads
//! which slots changed ([`crate::devices::acpi`]) and notifies their drivers; `_EJ0` releases a slot. There is no
//! `_STA`, because the configuration space shows whether a slot is occupied. The power button is the fixed one
//! (4.8.2.2.1.1), which needs no device here.

#[cfg(test)]
mod acpica;
mod crashes;
mod processors;

use std::ops::Range;

use acpi_tables::aml::{
    AddressSpace, AddressSpaceCacheable, And, Device, EISAName, Field, FieldAccessType, FieldEntry,
    FieldLockRule, FieldUpdateRule, IO, If, Local, Method, MethodCall, Name, Notify, OpRegion, OpRegionSpace,
    Package, PackageBuilder, Path, ResourceTemplate, Scope, Store,
};
use acpi_tables::{Aml, AmlSink};
use drover_vmm_config::DEVICE_MODEL_GUESTS;

use super::ACPI;
use crate::devices::acpi::{
    GPE_SLOTS, GPE0, GPE0_BYTES, PM1A_CONTROL, PM1A_EVENT, PM1A_EVENT_BYTES, SCI_IRQ, SLOT_REGISTER_BYTES,
    SLOT_REGISTERS,
};
use crate::devices::chipset::{PM_TIMER, fw_cfg, keyboard, rtc};
use crate::devices::{generation, pci, serial};
use crate::memory::{IO_APIC, PCI_MMIO};

const LOCAL_APIC: u32 = 0xfee0_0000;
const HEADER_BYTES: usize = 36;
/// The offset of the checksum in a table.
pub(super) const CHECKSUM_AT: usize = 9;
pub(super) const RSDP_BYTES: usize = 36;
const FADT_BYTES: usize = 276;
const FACS_BYTES: usize = 64;

/// The keyboard controller's command port and its command to reset.
const RESET_PORT: u16 = 0x64;
const RESET_VALUE: u8 = 0xfe;

/// `Name (\_S5, Package () { 0, 0, 0, 0 })`: sleep type 0 powers off.
const SOFT_OFF: [u8; 12] = [0x08, b'_', b'S', b'5', b'_', 0x12, 0x06, 0x04, 0, 0, 0, 0];

/// I/O ports that PCI devices could use; none does.
const PCI_PORTS: (u16, u16) = (0x1000, 0xffff);

/// What differs between VMs.
pub(super) struct Board {
    /// Whether it has a keyboard, a real-time clock and ACPI's timer.
    pub(super) has_chipset: bool,
    /// Where the registers of devices may be mapped.
    pub(super) pci_window: Range<u64>,
    pub(super) device_model: u32,
    /// The address of the VM generation ID, if the device model has one.
    pub(super) generation_gpa: u64,
    /// The number up to which vCPUs can be added, if any can.
    pub(super) max_vcpus: Option<u32>,
}

impl Board {
    /// Whether it has interrupt pins, pvpanic, the watchdog, a generation ID and processor objects.
    fn has_guest_devices(&self) -> bool {
        self.device_model >= DEVICE_MODEL_GUESTS
    }
}

/// The PCI root bus (PCI Firmware Specification 3.3, 4.1), as the bytes of a definition block.
fn pci_root(board: &Board) -> Vec<u8> {
    let window = &board.pci_window;
    let routes = || bytes_of(&Name::new("_PRT".into(), &interrupt_routes()));
    let address = |gpa: u64| u32::try_from(gpa).expect("the window lies below 4 GiB");
    let mmio = (address(window.start), address(window.end - 1));
    let resources = bytes_of(&ResourceTemplate::new(vec![
        &AddressSpace::new_bus_number(0u16, 0u16),
        &IO::new(pci::ADDRESS_PORT, pci::ADDRESS_PORT, 1, 8),
        &AddressSpace::new_io(PCI_PORTS.0, PCI_PORTS.1, None),
        &AddressSpace::new_memory(AddressSpaceCacheable::NotCacheable, true, mmio.0, mmio.1, None),
    ]));
    // A conventional bus: PNP0A08 would promise the extended configuration space.
    let (hid, zero) = (EISAName::new("PNP0A03"), 0u8);
    let root = bytes_of(&Device::new(
        "PCI0".into(),
        vec![
            &Name::new("_HID".into(), &hid),
            &Name::new("_UID".into(), &zero),
            &Name::new("_SEG".into(), &zero),
            &Name::new("_BBN".into(), &zero),
            &Name::new("_CRS".into(), &Raw(resources)),
            &Raw(board.has_guest_devices().then(routes).unwrap_or_default()),
            &Raw(slots()),
        ],
    ));
    Scope::raw("\\_SB_".into(), [root, slot_registers()].concat())
}

/// The line of each slot's pin (6.2.13). An entry without a link device means a level-triggered, shared line.
fn interrupt_routes() -> PackageBuilder {
    const ANY_FUNCTION: u32 = 0xffff;
    let (pin_a, no_link) = (0u8, 0u8);
    let mut routes = PackageBuilder::new();
    for slot in 1..pci::SLOTS {
        let address = (u32::try_from(slot).expect("few slots") << 16) | ANY_FUNCTION;
        let line = pci::intx::line(slot);
        routes.add_element(&Package::new(vec![&address, &pin_a, &no_link, &line]));
    }
    routes
}

/// The devices at fixed ports in a VM with firmware. A guest that is told of some probes no others, such as a PS/2 mouse.
fn isa_devices() -> Vec<u8> {
    let device = |name: &str, id: &str, ports: &[(u16, u8)], irq: Option<u8>| {
        let ports = ports
            .iter()
            .flat_map(|&(port, bytes)| bytes_of(&IO::new(port, port, 1, bytes)));
        // The short descriptor of an ISA interrupt (6.4.2.1).
        let irq = irq.map(|irq| [&[0x22], &(1u16 << irq).to_le_bytes()[..]].concat());
        let resources = Raw(ports.chain(irq.unwrap_or_default()).collect());
        bytes_of(&Device::new(
            name.into(),
            vec![
                &Name::new("_HID".into(), &EISAName::new(id)),
                &Name::new("_CRS".into(), &ResourceTemplate::new(vec![&resources])),
            ],
        ))
    };
    let fw_cfg_ports = (fw_cfg::SELECTOR, (fw_cfg::LAST - fw_cfg::SELECTOR + 1) as u8);
    let devices = [
        device(
            "KBD_",
            "PNP0303",
            &[(keyboard::DATA, 1), (keyboard::COMMAND, 1)],
            Some(keyboard::IRQ),
        ),
        device("RTC_", "PNP0B00", &[(rtc::INDEX, 2)], Some(rtc::IRQ)),
        device("COM1", "PNP0501", &[(serial::BASE, 8)], Some(serial::IRQ as u8)),
        device("FWCF", "PNP0C02", &[fw_cfg_ports], None),
    ];
    Scope::raw("\\_SB_".into(), devices.concat())
}

/// Notification values for a slot's driver (5.6.6): device check, eject request.
const DEVICE_CHECK: u8 = 1;
const EJECT_REQUEST: u8 = 3;

fn slot_name(slot: usize) -> Path {
    Path::new(&format!("S{slot:03}"))
}

/// The slots of the root bus, and the method `SLTS`, which reads and acknowledges the changed ones.
fn slots() -> Vec<u8> {
    let region = OpRegion::new(
        "SREG".into(),
        OpRegionSpace::SystemIO,
        &SLOT_REGISTERS,
        &SLOT_REGISTER_BYTES,
    );
    let named = |name: &[u8; 4]| FieldEntry::Named(*name, 32);
    let fields = Field::new(
        "SREG".into(),
        FieldAccessType::DWord,
        FieldLockRule::NoLock,
        FieldUpdateRule::WriteAsZeroes,
        vec![named(b"FILL"), named(b"ASKD"), named(b"GIVE")],
    );
    let mut bytes = [bytes_of(&region), bytes_of(&fields)].concat();
    for slot in 1..pci::SLOTS {
        let number = u32::try_from(slot).expect("few slots");
        let (address, mask) = (number << 16, 1u32 << number);
        let give: Path = "GIVE".into();
        bytes.extend(bytes_of(&Device::new(
            slot_name(slot),
            vec![
                &Name::new("_ADR".into(), &address),
                &Name::new("_SUN".into(), &number),
                &Method::new("_EJ0".into(), 1, true, vec![&Store::new(&give, &mask)]),
            ],
        )));
    }
    let mut looks = Vec::new();
    for (register, what) in [("FILL", DEVICE_CHECK), ("ASKD", EJECT_REQUEST)] {
        let register: Path = register.into();
        looks.extend(bytes_of(&Store::new(&Local(0), &register)));
        looks.extend(bytes_of(&Store::new(&register, &Local(0))));
        for slot in 1..pci::SLOTS {
            let (name, mask) = (slot_name(slot), 1u32 << slot);
            looks.extend(bytes_of(&If::new(
                &And::new(&Local(1), &Local(0), &mask),
                vec![&Notify::new(&name, &what)],
            )));
        }
    }
    bytes.extend(bytes_of(&Method::new("SLTS".into(), 0, true, vec![&Raw(looks)])));
    bytes
}

/// Reserves the I/O ports of the slots' registers, so that the guest maps nothing else there.
fn slot_registers() -> Vec<u8> {
    let ports = IO::new(SLOT_REGISTERS, SLOT_REGISTERS, 1, SLOT_REGISTER_BYTES);
    let (hid, resources) = (EISAName::new("PNP0C02"), ResourceTemplate::new(vec![&ports]));
    bytes_of(&Device::new(
        "SRES".into(),
        vec![
            &Name::new("_HID".into(), &hid),
            &Name::new("_CRS".into(), &resources),
        ],
    ))
}

/// The event's method. It is level-triggered: the interpreter clears the event afterwards, when everything is
/// acknowledged.
fn events() -> Vec<u8> {
    let look = MethodCall::new("\\_SB_.PCI0.SLTS".into(), vec![]);
    let method = bytes_of(&Method::new(
        Path::new(&format!("_L{GPE_SLOTS:02X}")),
        0,
        false,
        vec![&look],
    ));
    Scope::raw("\\_GPE".into(), method)
}

/// Already encoded AML.
struct Raw(Vec<u8>);

impl Aml for Raw {
    fn to_aml_bytes(&self, sink: &mut dyn AmlSink) {
        sink.vec(&self.0);
    }
}

fn bytes_of(aml: &dyn Aml) -> Vec<u8> {
    let mut bytes = Vec::new();
    aml.to_aml_bytes(&mut bytes);
    bytes
}

fn dsdt(vcpus: u8, max_vcpus: Option<u8>, board: &Board) -> Vec<u8> {
    let processors = board
        .has_guest_devices()
        .then(|| processors::definitions(vcpus, max_vcpus));
    let isa = board.has_chipset.then(isa_devices).unwrap_or_default();
    let crashes = board
        .has_guest_devices()
        .then(|| crashes::definitions(board.generation_gpa));
    table(
        b"DSDT",
        2,
        &[
            SOFT_OFF.to_vec(),
            pci_root(board),
            isa,
            events(),
            crashes.unwrap_or_default(),
            processors.unwrap_or_default(),
        ]
        .concat(),
    )
}

pub(super) fn sum(bytes: &[u8]) -> u8 {
    bytes.iter().fold(0u8, |sum, byte| sum.wrapping_add(*byte))
}

fn put(table: &mut [u8], at: usize, bytes: &[u8]) {
    table[at..at + bytes.len()].copy_from_slice(bytes);
}

/// A table: the common header, filled in, before `body`.
fn table(signature: &[u8; 4], revision: u8, body: &[u8]) -> Vec<u8> {
    let length = u32::try_from(HEADER_BYTES + body.len()).expect("tables are small");
    let mut table = Vec::from(*signature);
    table.extend(length.to_le_bytes());
    table.extend([revision, 0]);
    table.extend(b"DROVERDROVERVM");
    table.extend(1u32.to_le_bytes());
    table.extend(b"DRVR");
    table.extend(1u32.to_le_bytes());
    table.extend(body);
    table[CHECKSUM_AT] = sum(&table).wrapping_neg();
    table
}

/// The multiple APIC description table, for `possible` CPUs with APIC ids from 0 on, of which the first `vcpus` are present.
fn madt(vcpus: u8, possible: u8) -> Vec<u8> {
    const LEGACY_PICS: u32 = 1;
    let mut body = Vec::from(LOCAL_APIC.to_le_bytes());
    body.extend(LEGACY_PICS.to_le_bytes());
    for id in 0..possible {
        body.extend(processors::local_apic(id, id < vcpus));
    }
    body.extend([1, 12, 0, 0]);
    body.extend((IO_APIC as u32).to_le_bytes());
    body.extend(0u32.to_le_bytes());
    // Interrupt 9 is active high and level-triggered. No entry moves the timer to pin 2: KVM routes every line to the pin of its number.
    body.extend([2, 10, 0, SCI_IRQ, SCI_IRQ, 0, 0, 0, 0x0d, 0]);
    // The non-maskable interrupt of all CPUs is at LINT1.
    body.extend([4, 6, 0xff, 0, 0, 1]);
    table(b"APIC", 5, &body)
}

/// The fixed table (ACPI 6.4, table 5.9).
fn fadt(facs: u32, dsdt: u32, board: &Board) -> Vec<u8> {
    // Serial port behind ISA; neither a keyboard controller to probe, nor VGA (bit 2), nor a CMOS clock (bit 5).
    const BOOT_ARCH: u16 = 1 | 1 << 2 | 1 << 5;
    // WBINVD works, C1 exists, a fixed power button (bit 4 is its absence) and no sleep button, no fixed RTC event, the reset register exists.
    const FLAGS: u32 = 1 | 1 << 2 | 1 << 5 | 1 << 6 | 1 << 10;
    const NO_C2_US: u16 = 101;
    const NO_C3_US: u16 = 1001;
    let mut body = vec![0u8; FADT_BYTES - HEADER_BYTES];
    let mut field = |at: usize, bytes: &[u8]| put(&mut body, at - HEADER_BYTES, bytes);
    field(36, &facs.to_le_bytes());
    field(40, &dsdt.to_le_bytes());
    field(46, &u16::from(SCI_IRQ).to_le_bytes());
    field(56, &u32::from(PM1A_EVENT).to_le_bytes());
    field(64, &u32::from(PM1A_CONTROL).to_le_bytes());
    field(80, &u32::from(GPE0).to_le_bytes());
    field(88, &[PM1A_EVENT_BYTES, 2]);
    field(92, &[GPE0_BYTES]);
    field(96, &NO_C2_US.to_le_bytes());
    field(98, &NO_C3_US.to_le_bytes());
    field(109, &BOOT_ARCH.to_le_bytes());
    field(112, &FLAGS.to_le_bytes());
    // A generic address: I/O space, 8 bits, offset 0, byte access.
    field(116, &[1, 8, 0, 1]);
    field(120, &u64::from(RESET_PORT).to_le_bytes());
    field(128, &[RESET_VALUE]);
    field(140, &u64::from(dsdt).to_le_bytes());
    if board.has_guest_devices() {
        // The minor version: 6.3 defines the MADT's flag for CPUs that can be added.
        field(131, &[3]);
    }
    if board.has_chipset {
        field(76, &u32::from(PM_TIMER).to_le_bytes());
        field(91, &[4]);
        // The century's register; ISA devices and a keyboard controller exist.
        field(108, &[rtc::CENTURY as u8, 1 | 1 << 1, 0]);
    }
    table(b"FACP", 6, &body)
}

fn facs() -> Vec<u8> {
    let mut facs = vec![0u8; FACS_BYTES];
    put(&mut facs, 0, b"FACS");
    put(&mut facs, 4, &[64, 0, 0, 0]);
    facs[32] = 2; // version
    facs
}

fn rsdp(xsdt: u32) -> Vec<u8> {
    let mut rsdp = vec![0u8; RSDP_BYTES];
    put(&mut rsdp, 0, b"RSD PTR ");
    put(&mut rsdp, 9, b"DROVER");
    rsdp[15] = 2;
    put(&mut rsdp, 20, &[36, 0, 0, 0]);
    put(&mut rsdp, 24, &u64::from(xsdt).to_le_bytes());
    rsdp[8] = sum(&rsdp[..20]).wrapping_neg();
    rsdp[32] = sum(&rsdp).wrapping_neg();
    rsdp
}

/// All tables, contiguous; the RSDP comes first.
pub(super) struct Tables {
    pub(super) bytes: Vec<u8>,
    /// Offset and size of each address that a table other than the RSDP contains.
    pub(super) pointers: Vec<(usize, u8)>,
    /// The tables that contain those.
    pub(super) pointing: [Range<usize>; 2],
}

/// The tables for a guest without firmware, to be loaded at [`ACPI`]. A maximum of vCPUs needs device model 12.
pub fn build(vcpus: u32, max_vcpus: Option<u32>, device_model: u32) -> Vec<u8> {
    let board = Board {
        has_chipset: false,
        pci_window: PCI_MMIO,
        device_model,
        generation_gpa: generation::GPA,
        max_vcpus,
    };
    lay_out(
        u32::try_from(ACPI).expect("the tables stand in low memory"),
        vcpus,
        &board,
    )
    .bytes
}

/// The tables as they are to be loaded at `base`.
pub(super) fn lay_out(base: u32, vcpus: u32, board: &Board) -> Tables {
    let count = |vcpus: u32| u8::try_from(vcpus).expect("APIC ids have 8 bits");
    let (vcpus, max_vcpus) = (count(vcpus), board.max_vcpus.map(count));
    let at = |offset: usize| base + u32::try_from(offset).expect("the tables are a few KiB");
    // Only the FACS must be aligned, to 64 bytes. All addresses are assigned before any table refers to them.
    let facs_at = RSDP_BYTES.next_multiple_of(64);
    let dsdt = dsdt(vcpus, max_vcpus, board);
    let dsdt_at = facs_at + FACS_BYTES;
    let fadt_at = (dsdt_at + dsdt.len()).next_multiple_of(8);
    let madt = madt(vcpus, max_vcpus.unwrap_or(vcpus));
    let madt_at = (fadt_at + FADT_BYTES).next_multiple_of(8);
    let wdat = board.has_guest_devices().then(crashes::wdat).unwrap_or_default();
    let wdat_at = (madt_at + madt.len()).next_multiple_of(8);
    let xsdt_at = (wdat_at + wdat.len()).next_multiple_of(8);
    let mut listed = vec![fadt_at, madt_at];
    listed.extend(board.has_guest_devices().then_some(wdat_at));
    let entries: Vec<u8> = listed
        .iter()
        .flat_map(|&offset| u64::from(at(offset)).to_le_bytes())
        .collect();
    let xsdt = table(b"XSDT", 1, &entries);
    let mut bytes = vec![0u8; xsdt_at + xsdt.len()];
    for (offset, part) in [
        (0, rsdp(at(xsdt_at))),
        (facs_at, facs()),
        (dsdt_at, dsdt),
        (fadt_at, fadt(at(facs_at), at(dsdt_at), board)),
        (madt_at, madt),
        (wdat_at, wdat),
        (xsdt_at, xsdt),
    ] {
        put(&mut bytes, offset, &part);
    }
    let mut pointers = vec![(fadt_at + 36, 4), (fadt_at + 40, 4), (fadt_at + 140, 8)];
    pointers.extend((0..listed.len()).map(|index| (xsdt_at + HEADER_BYTES + 8 * index, 8)));
    Tables {
        pointers,
        pointing: [fadt_at..fadt_at + FADT_BYTES, xsdt_at..bytes.len()],
        bytes,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn word(bytes: &[u8], at: usize) -> usize {
        u32::from_le_bytes(bytes[at..at + 4].try_into().unwrap())
            .try_into()
            .unwrap()
    }

    /// The table at guest address `gpa`.
    fn table_at(bytes: &[u8], gpa: usize) -> &[u8] {
        let table = &bytes[gpa - usize::try_from(ACPI).unwrap()..];
        &table[..word(table, 4)]
    }

    #[test]
    fn every_table_is_reachable_from_the_rsdp_with_a_valid_checksum() {
        for (vcpus, max_vcpus) in [(1, None), (2, None), (128, None), (1, Some(128))] {
            let bytes = build(vcpus, max_vcpus, DEVICE_MODEL_GUESTS);
            assert!(ACPI + (bytes.len() as u64) < generation::GPA);
            assert_eq!((sum(&bytes[..20]), sum(&bytes[..36])), (0, 0));
            let xsdt = table_at(&bytes, word(&bytes, 24));
            let (fadt, madt) = (table_at(&bytes, word(xsdt, 36)), table_at(&bytes, word(xsdt, 44)));
            let dsdt = table_at(&bytes, word(fadt, 40));
            for (table, signature) in [(xsdt, b"XSDT"), (fadt, b"FACP"), (madt, b"APIC"), (dsdt, b"DSDT")] {
                assert_eq!((&table[..4], sum(table)), (signature.as_slice(), 0));
            }
            assert_eq!((fadt.len(), word(fadt, 36) % 64), (FADT_BYTES, 0));
            for name in [b"PCI0", b"S001", b"S031", b"SLTS", b"_L01", b"_PRT"] {
                assert!(dsdt.windows(4).any(|at| at == name), "{name:?}");
            }
            assert_eq!(&table_at(&bytes, word(fadt, 36))[..4], b"FACS");
            assert_eq!(word(fadt, 140), word(fadt, 40));
        }
    }

    #[test]
    fn pins_crash_devices_and_the_generation_id_come_with_device_model_12() {
        let (old, new) = (build(2, None, 11), build(2, None, 12));
        assert_eq!(old, build(2, None, drover_vmm_config::DEVICE_MODEL_FIRST));
        for name in ["_PRT", "QEMU0001", "VM_Gen_Counter", "_E02", "WDAT", "ACPI0007"] {
            let has = |bytes: &[u8]| bytes.windows(name.len()).any(|at| at == name.as_bytes());
            assert_eq!((has(&old), has(&new)), (false, true), "{name}");
        }
        let wdat = table_at(&new, word(table_at(&new, word(&new, 24)), 52));
        assert_eq!((&wdat[..4], sum(wdat)), (b"WDAT".as_slice(), 0));
        assert_eq!(wdat.len(), 68 + 24 * word(wdat, 64));
    }

    #[test]
    fn the_routing_table_has_the_line_of_every_slot() {
        // The package's opcode and its length of two bytes come first.
        let routes = bytes_of(&interrupt_routes());
        assert_eq!((routes[0], routes[3], routes.len()), (0x12, 31, 4 + 31 * 12));
        for (slot, entry) in (1u8..).zip(routes[4..].chunks(12)) {
            assert_eq!(
                entry,
                [0x12, 11, 4, 0x0c, 0xff, 0xff, slot, 0, 0, 0, 0x0a, 16 + slot % 8]
            );
        }
    }

    #[test]
    fn the_apic_table_lists_every_cpu_once() {
        let madt = madt(2, 3);
        let mut ids = Vec::new();
        let mut at = HEADER_BYTES + 8;
        while at < madt.len() {
            if madt[at] == 0 {
                ids.push((madt[at + 3], madt[at + 4]));
            }
            at += usize::from(madt[at + 1]);
        }
        assert_eq!((ids, at), (vec![(0, 1), (1, 1), (2, 2)], madt.len()));
    }
}
