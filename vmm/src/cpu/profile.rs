//! The guest's CPUID: the features that KVM offers, masked by a profile.
//!
//! | profile | features |
//! | --- | --- |
//! | `host` | all that KVM offers on this host, except those with state that is not saved: VMX and SVM, CET, AMX |
//! | `x86-64-v2`, `x86-64-v3` | exactly the psABI's level; refused if KVM lacks a part of it |
//! | `baseline` | as `x86-64-v2`, without those that KVM lacks here |
//!
//! A level also keeps what a guest needs to run well under a hypervisor: x2APIC, the TSC deadline timer, the
//! hypervisor bit, and KVM's leaves for kvmclock. And it shows the further [`features`] that the cluster names. The
//! cluster's profile `cluster` is `baseline` with many names.
//!
//! A received VM keeps the CPUID it was started with.

use drover_proto::{ApiError, Code};
use drover_vmm_config::CpuProfile;
use kvm_bindings::kvm_cpuid_entry2;

use super::features::Register::{Eax, Ebx, Ecx, Edx};
use super::features::{
    self, FEATURES, Feature, Kind, LEAF_1, LEAF_7, LEAF_7_EDX, LEAF_EXT, LEAF_EXT_2, LEAF_KVM_FEATURES,
    LEAF_POWER, LEAF_SIZES, LEAF_XSAVE, has_bit,
};
use super::topology::with_topology;

/// Bits of leaf 0x80000001 EDX that AMD mirrors from leaf 1.
const EXT_EDX_MIRROR: u32 = 0x0183_f3ff;
/// In leaf 1, ECX.
const OSXSAVE: u32 = 1 << 27;

/// The state components of XSAVE that each feature needs, as bits of XCR0.
const COMPONENTS: [(&str, u32); 4] = [
    ("xsave", 0b11),
    ("avx", 1 << 2),
    ("avx512f", 0b111 << 5),
    ("pku", 1 << 9),
];
/// Size of the x87 and SSE areas and the XSAVE header, bytes.
const XSAVE_BYTES_MIN: u32 = 0x240;

const LEAF_KVM: u32 = 0x4000_0000;
/// KVM features a level keeps: clocksource (old and new), no I/O delay, stable clock.
const KVM_FEATURES: u32 = 1 | 1 << 1 | 1 << 3 | 1 << 24;

/// In leaf 1, ECX.
const VMX: u32 = 1 << 5;
/// In leaf 0x80000001, ECX.
const SVM: u32 = 1 << 2;
/// Details of SVM.
const LEAF_SVM: u32 = 0x8000_000a;
/// Shadow stacks, in leaf 7, ECX.
const SHSTK: u32 = 1 << 7;
/// Indirect branch tracking, in leaf 7, EDX.
const IBT: u32 = 1 << 20;
/// The bit of `IA32_ARCH_CAPABILITIES` in leaf 7, EDX.
const ARCH_CAPABILITIES: u32 = 29;
/// The two state components of CET, which belong to XSS: in leaf 0xd, subleaf 1, ECX, and subleaves of their own.
const XSS_CET: u32 = 0b11 << 11;
/// The two state components of AMX.
const XCR0_AMX: u32 = 0b11 << 17;
/// AMX-BF16, AMX-TILE and AMX-INT8, in leaf 7, EDX.
const AMX: u32 = 1 << 22 | 1 << 24 | 1 << 25;
/// In leaf 7, subleaf 1: EAX and EDX.
const AMX_FP16: u32 = 1 << 21;
const AMX_COMPLEX: u32 = 1 << 8;
/// Extended feature disable, which only AMX uses; in leaf 0xd, subleaf 1, EAX.
const XFD: u32 = 1 << 4;
/// Details of AMX.
const LEAVES_AMX: [u32; 2] = [0x1d, 0x1e];

/// Shows `IA32_ARCH_CAPABILITIES` to a guest.
pub(super) fn show_arch_capabilities(entries: &mut [kvm_cpuid_entry2]) {
    for leaf in entries
        .iter_mut()
        .filter(|leaf| (leaf.function, leaf.index) == (LEAF_7, 0))
    {
        leaf.edx |= 1 << ARCH_CAPABILITIES;
    }
}

/// Whether a guest with this CPUID sees `IA32_ARCH_CAPABILITIES`.
pub(super) fn shows_arch_capabilities(entries: &[kvm_cpuid_entry2]) -> bool {
    has_bit(entries, LEAF_7_EDX, ARCH_CAPABILITIES)
}

/// The level of a profile; `None`: it has all that KVM offers.
fn level_of(profile: CpuProfile) -> Option<u8> {
    match profile {
        CpuProfile::Baseline | CpuProfile::V2 => Some(2),
        CpuProfile::V3 => Some(3),
        CpuProfile::Host => None,
    }
}

/// The CPUID of a guest with `vcpus` vCPUs, the same for all of them except for the APIC ids, see
/// [`super::topology::for_vcpu`]. A level also shows the features that are `named` and that KVM supports.
pub fn guest_cpuid(
    profile: CpuProfile,
    named: &[String],
    supported: &[kvm_cpuid_entry2],
    vcpus: u32,
) -> Result<Vec<kvm_cpuid_entry2>, ApiError> {
    let Some(level) = level_of(profile) else {
        let entries = supported.iter().filter_map(without_unsaved).collect();
        return Ok(with_topology(with_limits(entries), vcpus));
    };
    let lacking: Vec<&str> = FEATURES
        .iter()
        .filter(|(.., kind)| matches!(kind, Kind::Level(from) if (1..=level).contains(from)))
        .filter(|(place, bit, ..)| !has_bit(supported, *place, *bit))
        .map(|feature| feature.2)
        .collect();
    if !lacking.is_empty() && profile != CpuProfile::Baseline {
        let message = format!("this host's KVM lacks {} of the CPU profile", lacking.join(", "));
        return Err(ApiError::new(Code::KvmUnusable, message).field("cpu_profile"));
    }
    let shown: Vec<&Feature> = features::of(supported)
        .filter(|(.., name, kind)| {
            matches!(kind, Kind::Level(from) if *from <= level) || named.iter().any(|named| named == name)
        })
        .collect();
    let entries = supported.iter().filter_map(|entry| masked(entry, &shown));
    Ok(with_topology(with_limits(entries.collect()), vcpus))
}

/// Whether this subleaf of [`LEAF_XSAVE`] describes one of these state components.
fn describes(entry: &kvm_cpuid_entry2, components: u32) -> bool {
    entry.index >= 2
        && components
            .checked_shr(entry.index)
            .is_some_and(|bits| bits & 1 == 1)
}

/// Removes the features whose state is not saved: VMX and SVM, whose guests have nested state
/// (`KVM_GET_NESTED_STATE`); CET, whose shadow stack pointer is in no MSR (`KVM_REG_GUEST_SSP`, offered since
/// Linux 6.18); and AMX, whose tiles need a permission and a larger XSAVE area. Without that permission KVM before
/// Linux 6.4 lists half of AMX, and a guest that enables it faults.
pub(super) fn without_unsaved(entry: &kvm_cpuid_entry2) -> Option<kvm_cpuid_entry2> {
    let mut entry = *entry;
    match (entry.function, entry.index) {
        (LEAF_1, _) => entry.ecx &= !VMX,
        (LEAF_EXT, _) => entry.ecx &= !SVM,
        (LEAF_7, 0) => (entry.ecx, entry.edx) = (entry.ecx & !SHSTK, entry.edx & !(IBT | AMX)),
        (LEAF_7, 1) => (entry.eax, entry.edx) = (entry.eax & !AMX_FP16, entry.edx & !AMX_COMPLEX),
        (LEAF_XSAVE, 0) => entry.eax &= !XCR0_AMX,
        (LEAF_XSAVE, 1) => (entry.eax, entry.ecx) = (entry.eax & !XFD, entry.ecx & !XSS_CET),
        (LEAF_XSAVE, _) if describes(&entry, XSS_CET | XCR0_AMX) => return None,
        (leaf, _) if leaf == LEAF_SVM || LEAVES_AMX.contains(&leaf) => return None,
        _ => {}
    }
    Some(entry)
}

/// Masks a leaf for a guest that is `shown` these features; most leaves are removed.
fn masked(entry: &kvm_cpuid_entry2, shown: &[&Feature]) -> Option<kvm_cpuid_entry2> {
    let bits = |register| {
        let here = shown
            .iter()
            .filter(|(place, ..)| *place == (entry.function, entry.index, register));
        here.fold(0u32, |bits, feature| bits | 1 << feature.1)
    };
    let components = COMPONENTS
        .iter()
        .filter(|(name, _)| shown.iter().any(|feature| feature.2 == *name))
        .fold(0, |all, (_, components)| all | components);
    let has_xsave = components & 1 == 1;
    let (eax, ebx, ecx, edx) = match (entry.function, entry.index) {
        (0, _) => (entry.eax.min(LEAF_XSAVE), entry.ebx, entry.ecx, entry.edx),
        (LEAF_1, _) if has_xsave => (entry.eax, entry.ebx, bits(Ecx), bits(Edx)),
        (LEAF_1, _) => (entry.eax, entry.ebx, bits(Ecx) & !OSXSAVE, bits(Edx)),
        (2 | 4 | LEAF_KVM | 0x8000_0000 | 0x8000_0002..=0x8000_0006 | 0x8000_001d, _) => return Some(*entry),
        (LEAF_7, 0) => (0, bits(Ebx), bits(Ecx), bits(Edx)),
        (LEAF_XSAVE, _) if !has_xsave => return None,
        (LEAF_XSAVE, 0) => (entry.eax & components, entry.ebx, entry.ecx, 0),
        (LEAF_XSAVE, _) if describes(entry, components) => return Some(*entry),
        (LEAF_POWER | LEAF_7 | LEAF_XSAVE | LEAF_EXT_2, _) if bits(Eax) | bits(Ecx) | bits(Edx) != 0 => {
            (bits(Eax), 0, bits(Ecx), bits(Edx))
        }
        (LEAF_KVM_FEATURES, _) => (entry.eax & KVM_FEATURES | bits(Eax), entry.ebx, entry.ecx, 0),
        (LEAF_EXT, _) => (
            entry.eax,
            entry.ebx,
            bits(Ecx),
            entry.edx & EXT_EDX_MIRROR | bits(Edx),
        ),
        // Invariant TSC stays, unless `tsc_rate` hides it: migrations keep a guest's TSC correct.
        (0x8000_0007, _) => (0, 0, 0, entry.edx & 1 << 8),
        (LEAF_SIZES, _) => (entry.eax, bits(Ebx), 0, 0),
        _ => return None,
    };
    Some(kvm_cpuid_entry2 {
        eax,
        ebx,
        ecx,
        edx,
        ..*entry
    })
}

/// Enters what follows from the remaining leaves: the last subleaf of leaf 7, and the size of the XSAVE area.
fn with_limits(mut entries: Vec<kvm_cpuid_entry2>) -> Vec<kvm_cpuid_entry2> {
    let subleaves = |function| entries.iter().filter(move |entry| entry.function == function);
    let last = subleaves(LEAF_7).map(|entry| entry.index).max().unwrap_or(0);
    // EAX is a component's size, EBX its offset.
    let ends = subleaves(LEAF_XSAVE)
        .filter(|entry| entry.index >= 2)
        .map(|entry| entry.eax.saturating_add(entry.ebx));
    let bytes = ends.fold(XSAVE_BYTES_MIN, u32::max);
    for entry in &mut entries {
        match (entry.function, entry.index) {
            (LEAF_7, 0) => entry.eax = last,
            (LEAF_XSAVE, 0) => (entry.ebx, entry.ecx) = (entry.ebx.min(bytes), entry.ecx.min(bytes)),
            _ => {}
        }
    }
    entries
}

#[cfg(test)]
pub(super) mod tests;
