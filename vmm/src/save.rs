//! A VM's saved state: typed and checked, and its protobuf encoding. Pure; `cpu::state` exchanges it with KVM.
//!
//! Received states are untrusted: the size is limited before decoding, and all counts, ids and lengths are checked
//! here, so that restoring can rely on them. Values inside KVM's structures are checked by KVM when they are set.

pub(crate) mod description;

use drover_proto::v1::{ChipsetSave, ClockSave, CpuidEntry, IrqchipSave, Msr, SerialSave, VcpuSave, VmSave};
use drover_proto::{ApiError, Code};
use drover_vmm_config::DEVICE_MODEL;
use kvm_bindings::{
    KVM_IRQCHIP_IOAPIC, KVM_IRQCHIP_PIC_MASTER, KVM_IRQCHIP_PIC_SLAVE, KVM_MAX_CPUID_ENTRIES,
    kvm_cpuid_entry2, kvm_debugregs, kvm_irqchip, kvm_lapic_state, kvm_mp_state, kvm_msr_entry,
    kvm_pit_state2, kvm_regs, kvm_sregs, kvm_vcpu_events, kvm_xcrs, kvm_xsave,
};
use prost::Message;

use crate::devices::acpi::Registers;
use crate::devices::crash::CrashDevices;
use crate::devices::saved::{self, SavedPci};
use crate::devices::serial::{REGISTERS, SavedSerial};
use crate::devices::vcpu_hotplug::VcpuHotplug;
use crate::sys::abi::{self, Abi};
use drover_vmm_config::VCPUS_MAX;

/// Largest encoded state: 128 vCPUs of some 20 KiB each and the console's 256 KiB, with room to grow.
pub const SAVE_BYTES_MAX: usize = 8 << 20;
/// Most MSRs of a vCPU; KVM lists under 200.
pub const MSRS_MAX: usize = 1024;

/// The state of a whole VM without its memory.
pub struct Saved {
    /// The device model with which the guest booted. The first released VMMs write lower ones too.
    pub device_model: u32,
    /// In order of their id, from 0.
    pub vcpus: Vec<SavedVcpu>,
    /// The interrupt controllers and the timer.
    pub irqchip: SavedIrqchip,
    /// The guest's clock at the save.
    pub clock: SavedClock,
    /// The serial port and its console.
    pub serial: SavedSerial,
    /// Guest memory, bytes.
    pub memory_bytes: u64,
    /// The PCI bus and its devices; absent if the saving VMM had no bus.
    pub pci: Option<SavedPci>,
    /// ACPI's events.
    pub acpi: Registers,
    /// The chipset of a VM with firmware, which checks its state when it restores it.
    pub chipset: Option<ChipsetSave>,
    /// The devices for crashes, from device model 12.
    pub crash: Option<CrashDevices>,
}

/// The state of one vCPU.
pub struct SavedVcpu {
    /// Running, halted, waiting for INIT or SIPI.
    pub mp_state: kvm_mp_state,
    /// General registers.
    pub regs: kvm_regs,
    /// System registers.
    pub sregs: kvm_sregs,
    /// The floating-point and vector state.
    pub xsave: Box<kvm_xsave>,
    /// Extended control registers, where the source's KVM has them.
    pub xcrs: Option<kvm_xcrs>,
    /// Debug registers.
    pub debug_regs: kvm_debugregs,
    /// The local APIC.
    pub lapic: Box<kvm_lapic_state>,
    /// Pending exceptions, interrupts and their like.
    pub events: kvm_vcpu_events,
    /// Model-specific registers.
    pub msrs: Vec<kvm_msr_entry>,
    /// The guest's CPUID.
    pub cpuid: Vec<kvm_cpuid_entry2>,
    /// TSC rate, kHz; 0 if KVM does not report it.
    pub tsc_khz: u32,
    /// Guest TSC minus host TSC, if KVM reports it.
    pub tsc_offset: Option<i64>,
}

/// The interrupt controllers and the timer.
pub struct SavedIrqchip {
    /// The two 8259s and the I/O APIC, in this order.
    pub chips: [kvm_irqchip; 3],
    /// The 8254.
    pub pit: kvm_pit_state2,
}

/// The guest's clock at the save.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SavedClock {
    /// The guest's kvmclock, nanoseconds.
    pub kvmclock_ns: u64,
    /// Real time at the same instant, nanoseconds since 1970.
    pub realtime_ns: u64,
    /// The host's TSC at the same instant, if KVM reports it.
    pub host_tsc: Option<u64>,
}

/// The chips' ids in the order of [`SavedIrqchip::chips`].
pub const CHIP_IDS: [u32; 3] = [KVM_IRQCHIP_PIC_MASTER, KVM_IRQCHIP_PIC_SLAVE, KVM_IRQCHIP_IOAPIC];

/// The error for an invalid state.
pub fn bad(message: impl Into<String>) -> ApiError {
    ApiError::new(Code::BadState, message)
}

/// Decodes and checks an encoded state.
pub fn decode(bytes: &[u8]) -> Result<Saved, ApiError> {
    decode_part(bytes, None)
}

/// `possible`: the number of the VM's vCPUs, if the state follows a [`description`].
fn decode_part(bytes: &[u8], possible: Option<u32>) -> Result<Saved, ApiError> {
    if bytes.len() > SAVE_BYTES_MAX {
        return Err(bad(format!(
            "the saved state has {} bytes, at most {SAVE_BYTES_MAX} are allowed",
            bytes.len()
        )));
    }
    let save = VmSave::decode(bytes)
        .map_err(|error| bad(format!("the saved state cannot be decoded as VmSave: {error}")))?;
    if save.device_model == 0 || save.device_model > DEVICE_MODEL {
        let model = save.device_model;
        return Err(bad(format!(
            "the saved state is of device model {model}, this VMM reads 1..={DEVICE_MODEL}"
        )));
    }
    let count = u32::try_from(save.vcpus.len()).unwrap_or(u32::MAX);
    if !(1..=VCPUS_MAX).contains(&count) {
        return Err(bad(format!(
            "the saved state has {count} vCPUs, must be 1..={VCPUS_MAX}"
        )));
    }
    let mut vcpus = Vec::with_capacity(save.vcpus.len());
    for (want, mut vcpu) in (0u32..).zip(save.vcpus) {
        if vcpu.id != want {
            return Err(bad(format!(
                "the saved state has vCPU {} in the position of vCPU {want}",
                vcpu.id
            )));
        }
        if possible.is_some() {
            description::pad_xsave(&mut vcpu.xsave);
        }
        vcpus.push(decode_vcpu(vcpu).map_err(|fault| bad(format!("vCPU {want}: {}", fault.message)))?);
    }
    let (pci, acpi) = saved::decode_board(save.pci, save.acpi).map_err(bad)?;
    let count = possible.unwrap_or(count);
    if let Some(present) = acpi
        .vcpus()
        .map(VcpuHotplug::present)
        .filter(|present| *present > count)
    {
        return Err(bad(format!(
            "acpi.vcpu_hotplug.present is {present}, but the saved VM has {count} vCPUs"
        )));
    }
    let absent = |what: &str| bad(format!("the saved state lacks its {what}"));
    Ok(Saved {
        device_model: save.device_model,
        vcpus,
        irqchip: decode_irqchip(&save.irqchip.ok_or_else(|| absent("irqchip"))?)?,
        clock: decode_clock(save.clock.ok_or_else(|| absent("clock"))?)?,
        serial: decode_serial(save.serial.ok_or_else(|| absent("serial"))?)?,
        memory_bytes: save.memory_bytes,
        pci,
        acpi,
        chipset: save.chipset,
        crash: save
            .crash
            .as_ref()
            .map(CrashDevices::saved)
            .transpose()
            .map_err(bad)?,
    })
}

fn structure<T: Abi>(what: &str, bytes: &[u8]) -> Result<T, ApiError> {
    abi::from_bytes(bytes).map_err(|want| bad(format!("{what} has {} bytes, must have {want}", bytes.len())))
}

fn decode_vcpu(vcpu: VcpuSave) -> Result<SavedVcpu, ApiError> {
    if vcpu.msrs.len() > MSRS_MAX || vcpu.cpuid.len() > KVM_MAX_CPUID_ENTRIES {
        let (msrs, leaves) = (vcpu.msrs.len(), vcpu.cpuid.len());
        return Err(bad(format!(
            "the saved state has {msrs} MSRs and {leaves} CPUID leaves, at most {MSRS_MAX} and \
             {KVM_MAX_CPUID_ENTRIES} are allowed"
        )));
    }
    let xcrs = if vcpu.xcrs.is_empty() {
        None
    } else {
        Some(structure::<kvm_xcrs>("xcrs", &vcpu.xcrs)?)
    };
    if let Some(xcrs) = &xcrs
        && xcrs.nr_xcrs as usize > xcrs.xcrs.len()
    {
        return Err(bad(format!("xcrs claims {} registers", xcrs.nr_xcrs)));
    }
    Ok(SavedVcpu {
        mp_state: structure("mp_state", &vcpu.mp_state)?,
        regs: structure("regs", &vcpu.regs)?,
        sregs: structure("sregs", &vcpu.sregs)?,
        xsave: Box::new(structure("xsave", &vcpu.xsave)?),
        xcrs,
        debug_regs: structure("debug_regs", &vcpu.debug_regs)?,
        lapic: Box::new(structure("lapic", &vcpu.lapic)?),
        events: structure("events", &vcpu.events)?,
        msrs: vcpu
            .msrs
            .iter()
            .map(|msr| msr_entry(msr.index, msr.value))
            .collect(),
        cpuid: vcpu.cpuid.iter().map(cpuid_entry).collect(),
        tsc_khz: u32::try_from(vcpu.tsc_khz)
            .map_err(|_| bad(format!("the saved TSC rate of {} kHz is invalid", vcpu.tsc_khz)))?,
        tsc_offset: vcpu.tsc_offset,
    })
}

/// An MSR with a value, for KVM.
pub fn msr_entry(index: u32, data: u64) -> kvm_msr_entry {
    kvm_msr_entry {
        index,
        data,
        ..Default::default()
    }
}

fn cpuid_entry(entry: &CpuidEntry) -> kvm_cpuid_entry2 {
    kvm_cpuid_entry2 {
        function: entry.function,
        index: entry.index,
        flags: entry.flags,
        eax: entry.eax,
        ebx: entry.ebx,
        ecx: entry.ecx,
        edx: entry.edx,
        ..Default::default()
    }
}

fn decode_irqchip(save: &IrqchipSave) -> Result<SavedIrqchip, ApiError> {
    let chip = |what: &str, bytes: &[u8], id: u32| {
        let chip: kvm_irqchip = structure(what, bytes)?;
        if chip.chip_id != id {
            return Err(bad(format!(
                "{what} is of chip {}, must be of chip {id}",
                chip.chip_id
            )));
        }
        Ok(chip)
    };
    Ok(SavedIrqchip {
        chips: [
            chip("pic_master", &save.pic_master, CHIP_IDS[0])?,
            chip("pic_slave", &save.pic_slave, CHIP_IDS[1])?,
            chip("ioapic", &save.ioapic, CHIP_IDS[2])?,
        ],
        pit: structure("pit", &save.pit)?,
    })
}

fn decode_clock(save: ClockSave) -> Result<SavedClock, ApiError> {
    if save.kvmclock_ns > i64::MAX.unsigned_abs() {
        return Err(bad(format!(
            "the saved kvmclock of {} ns is implausibly large",
            save.kvmclock_ns
        )));
    }
    Ok(SavedClock {
        kvmclock_ns: save.kvmclock_ns,
        realtime_ns: save.realtime_ns,
        host_tsc: (save.host_tsc != 0).then_some(save.host_tsc),
    })
}

fn decode_serial(save: SerialSave) -> Result<SavedSerial, ApiError> {
    let registers: [u8; REGISTERS] = save.registers.as_slice().try_into().map_err(|_| {
        bad(format!(
            "serial.registers has {} bytes, must have {REGISTERS}",
            save.registers.len()
        ))
    })?;
    let serial = SavedSerial {
        registers,
        scrollback: save.scrollback,
        console_next: save.console_next,
        input: save.input,
    };
    serial.check().map_err(bad)?;
    Ok(serial)
}

/// Encodes a state.
pub fn encode(saved: &Saved) -> Vec<u8> {
    encode_with(saved, encode_vcpu)
}

fn encode_with(saved: &Saved, encode_vcpu: impl Fn(u32, &SavedVcpu) -> VcpuSave) -> Vec<u8> {
    let [master, slave, ioapic] = &saved.irqchip.chips;
    let save = VmSave {
        device_model: saved.device_model,
        vcpus: (0u32..)
            .zip(&saved.vcpus)
            .map(|(id, vcpu)| encode_vcpu(id, vcpu))
            .collect(),
        irqchip: Some(IrqchipSave {
            pic_master: abi::to_bytes(master),
            pic_slave: abi::to_bytes(slave),
            ioapic: abi::to_bytes(ioapic),
            pit: abi::to_bytes(&saved.irqchip.pit),
        }),
        clock: Some(ClockSave {
            kvmclock_ns: saved.clock.kvmclock_ns,
            realtime_ns: saved.clock.realtime_ns,
            host_tsc: saved.clock.host_tsc.unwrap_or(0),
        }),
        serial: Some(SerialSave {
            registers: saved.serial.registers.to_vec(),
            scrollback: saved.serial.scrollback.clone(),
            console_next: saved.serial.console_next,
            input: saved.serial.input.clone(),
        }),
        memory_bytes: saved.memory_bytes,
        pci: saved.pci.as_ref().map(saved::encode),
        acpi: Some(saved::encode_acpi(&saved.acpi)),
        chipset: saved.chipset.clone(),
        crash: saved.crash.as_ref().map(CrashDevices::save),
    };
    save.encode_to_vec()
}

fn encode_vcpu(id: u32, vcpu: &SavedVcpu) -> VcpuSave {
    VcpuSave {
        id,
        mp_state: abi::to_bytes(&vcpu.mp_state),
        regs: abi::to_bytes(&vcpu.regs),
        sregs: abi::to_bytes(&vcpu.sregs),
        xsave: abi::to_bytes(&*vcpu.xsave),
        xcrs: vcpu.xcrs.as_ref().map(abi::to_bytes).unwrap_or_default(),
        debug_regs: abi::to_bytes(&vcpu.debug_regs),
        lapic: abi::to_bytes(&*vcpu.lapic),
        events: abi::to_bytes(&vcpu.events),
        msrs: encode_msrs(&vcpu.msrs),
        cpuid: encode_cpuid(&vcpu.cpuid),
        tsc_khz: u64::from(vcpu.tsc_khz),
        tsc_offset: vcpu.tsc_offset,
    }
}

fn encode_msrs(msrs: &[kvm_msr_entry]) -> Vec<Msr> {
    msrs.iter()
        .map(|msr| Msr {
            index: msr.index,
            value: msr.data,
        })
        .collect()
}

fn encode_cpuid(cpuid: &[kvm_cpuid_entry2]) -> Vec<CpuidEntry> {
    cpuid
        .iter()
        .map(|entry| CpuidEntry {
            function: entry.function,
            index: entry.index,
            flags: entry.flags,
            eax: entry.eax,
            ebx: entry.ebx,
            ecx: entry.ecx,
            edx: entry.edx,
        })
        .collect()
}

#[cfg(test)]
pub(crate) mod tests {
    use proptest::prelude::*;

    use super::*;

    /// A state with `vcpus` vCPUs that decodes.
    pub(crate) fn sample(vcpus: u64) -> Saved {
        let chip = |id| kvm_irqchip {
            chip_id: id,
            ..abi::zeroed()
        };
        let vcpu = |id: u64| SavedVcpu {
            mp_state: kvm_mp_state { mp_state: 0 },
            regs: kvm_regs {
                rip: 0x10_0000 + id,
                ..Default::default()
            },
            sregs: kvm_sregs::default(),
            xsave: Box::new(abi::zeroed()),
            xcrs: Some(kvm_xcrs {
                nr_xcrs: 1,
                ..Default::default()
            }),
            debug_regs: kvm_debugregs::default(),
            lapic: Box::new(abi::zeroed()),
            events: kvm_vcpu_events::default(),
            msrs: vec![msr_entry(0x10, 1_000 + id), msr_entry(0x6e0, 5)],
            cpuid: vec![kvm_cpuid_entry2 {
                function: 1,
                ebx: 7,
                ..Default::default()
            }],
            tsc_khz: 2_400_000,
            tsc_offset: Some(-5),
        };
        Saved {
            device_model: DEVICE_MODEL,
            vcpus: (0..vcpus).map(vcpu).collect(),
            irqchip: SavedIrqchip {
                chips: CHIP_IDS.map(chip),
                pit: kvm_pit_state2::default(),
            },
            clock: SavedClock {
                kvmclock_ns: 1,
                realtime_ns: 2,
                host_tsc: Some(3),
            },
            serial: SavedSerial {
                registers: [0; REGISTERS],
                scrollback: b"hello".to_vec(),
                console_next: 5,
                input: b"x".to_vec(),
            },
            memory_bytes: 64 << 20,
            pci: None,
            acpi: Registers::default(),
            chipset: None,
            crash: None,
        }
    }

    #[test]
    fn a_state_survives_its_encoding() {
        let bytes = encode(&sample(2));
        let back = decode(&bytes).unwrap();
        assert_eq!(back.vcpus[1].regs.rip, 0x10_0001);
        assert_eq!(
            back.clock,
            SavedClock {
                kvmclock_ns: 1,
                realtime_ns: 2,
                host_tsc: Some(3)
            }
        );
        assert_eq!(encode(&back), bytes);
    }

    #[test]
    fn no_more_vcpus_are_present_than_were_saved() {
        let with = |vcpus, present| {
            let mut saved = sample(vcpus);
            saved.acpi = Registers::default().with_vcpus(present);
            decode(&encode(&saved)).map(|back| back.acpi == saved.acpi)
        };
        assert_eq!(with(128, 128), Ok(true));
        assert!(with(2, 3).unwrap_err().message.contains("present is 3"));
    }

    #[test]
    fn a_malformed_state_is_refused_with_the_reason() {
        type Change = fn(&mut VmSave);
        let cases: [(Change, &str); 11] = [
            (|save| save.device_model = u32::MAX, "device model 4294967295"),
            (|save| save.device_model = 0, "device model 0"),
            (|save| save.vcpus.clear(), "0 vCPUs"),
            (|save| save.vcpus[1].id = 0, "vCPU 0 in the position of vCPU 1"),
            (|save| save.vcpus[0].xsave.truncate(4095), "xsave has 4095"),
            (|save| save.vcpus[0].regs.push(0), "regs has"),
            (
                |save| save.vcpus[0].msrs = vec![Msr::default(); MSRS_MAX + 1],
                "MSRs",
            ),
            (|save| save.irqchip = None, "irqchip"),
            (
                |save| save.irqchip.as_mut().unwrap().pic_slave[0] = 0,
                "must be of chip 1",
            ),
            (
                |save| save.serial.as_mut().unwrap().registers.clear(),
                "serial.registers",
            ),
            (|save| save.serial.as_mut().unwrap().console_next = 4, "console"),
        ];
        let good = VmSave::decode(encode(&sample(2)).as_slice()).unwrap();
        for (change, want) in cases {
            let mut save = good.clone();
            change(&mut save);
            let fault = decode(&save.encode_to_vec()).map(|_| ()).unwrap_err();
            assert_eq!(fault.code, Code::BadState);
            assert!(
                fault.message.contains(want),
                "{:?} does not say {want:?}",
                fault.message
            );
        }
    }

    #[test]
    fn an_oversized_state_is_not_decoded() {
        let fault = decode(&vec![0; SAVE_BYTES_MAX + 1]).map(|_| ()).unwrap_err();
        assert!(fault.message.contains("at most"), "{}", fault.message);
    }

    proptest! {
        #[test]
        fn damaged_bytes_are_refused_or_decode_to_a_state_that_encodes(
            flips in proptest::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 1..8),
            cut in any::<prop::sample::Index>(),
            truncate in any::<bool>(),
        ) {
            let mut bytes = encode(&sample(1));
            for (at, value) in flips {
                let at = at.index(bytes.len());
                bytes[at] = value;
            }
            if truncate {
                bytes.truncate(cut.index(bytes.len()));
            }
            if let Ok(saved) = decode(&bytes) {
                prop_assert!(decode(&encode(&saved)).is_ok());
            }
        }
    }
}
