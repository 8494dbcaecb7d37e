//! A vCPU's model-specific registers: read, written, and which of the saved ones the target may lack.
//!
//! KVM gives some of them a value that depends on the host's CPU, even if the guest's CPUID hides their feature, and
//! lists them as state to save. Another generation of CPUs refuses such a value, or does not have the register. The
//! guest cannot use it, so it may be left out.

use std::ops::RangeInclusive;

use drover_proto::ApiError;
use kvm_bindings::{KVM_MAX_MSR_ENTRIES, Msrs, kvm_cpuid_entry2, kvm_msr_entry};
use kvm_ioctls::{Kvm, VcpuFd};
use tracing::debug;

use super::arch_capabilities::{ARCH_CAPABILITIES, TSX_CTRL_MSR};
use super::features::{EXT_ECX, LEAF_1_ECX, LEAF_7_EDX, Place, has_bit};
use super::{kvm_fault, profile};
use crate::save::{bad, msr_entry};

pub(super) const MSR_TSC: u32 = 0x10;
/// The address of a vCPU's kvmclock page, under its two numbers.
pub(super) const MSR_KVM_SYSTEM_TIME: u32 = 0x12;
pub(super) const MSR_KVM_SYSTEM_TIME_NEW: u32 = 0x4b56_4d01;

/// A bit of CPUID.
type CpuidBit = (Place, u32);

/// MSRs with a value in guests that do not see their feature, and the bit that shows it; `None`: no guest sees it.
const FEATURE_MSRS: &[(RangeInclusive<u32>, Option<CpuidBit>)] = &[
    (ARCH_CAPABILITIES..=ARCH_CAPABILITIES, Some((LEAF_7_EDX, 29))),
    // PERF_CAPABILITIES
    (0x345..=0x345, Some((LEAF_1_ECX, 15))),
    // VMX's capabilities
    (0x480..=0x493, Some((LEAF_1_ECX, 5))),
    // AMD's TSC_RATIO, for nested guests
    (0xc000_0104..=0xc000_0104, Some((EXT_ECX, 2))),
    (HYPER_V, None),
];

/// Hyper-V's interface.
const HYPER_V: RangeInclusive<u32> = 0x4000_0000..=0x4000_01ff;

/// Enumerated by ARCH_CAPABILITIES. KVM disables RTM by it for guests that do not see RTM.
const TSX_CTRL: u32 = 0x122;

/// Whether an MSR keeps its value when the guest reboots within its run: it describes the CPU, or belongs to the TSC.
pub(super) fn outlasts_reset(index: u32) -> bool {
    // TSC_ADJUST, the microcode's revision, PLATFORM_INFO, and AMD's DE_CFG.
    [MSR_TSC, TSX_CTRL, 0x3b, 0x8b, 0xce, 0xc001_1029].contains(&index)
        || FEATURE_MSRS.iter().any(|(indices, _)| indices.contains(&index))
}

/// Whether an MSR of a vCPU that has never run can differ from host to host. Leaves out the TSC, and those that belong to the
/// whole VM and can make KVM write to its memory.
pub(super) fn describes_cpu(index: u32) -> bool {
    outlasts_reset(index) && index != MSR_TSC && !HYPER_V.contains(&index)
}

/// The MSRs that belong to a vCPU's state according to KVM.
pub fn msr_indices(kvm: &Kvm) -> Result<Vec<u32>, ApiError> {
    let list = kvm
        .get_msr_index_list()
        .map_err(|error| kvm_fault("list of MSRs", error))?;
    Ok(list.as_slice().to_vec())
}

/// The memory type range registers, which KVM does not list: 8 variable ranges, the fixed ranges, and the default type.
/// Firmware sets them.
pub fn mtrr_indices() -> impl Iterator<Item = u32> {
    (0x200..=0x20f)
        .chain([0x250, 0x258, 0x259])
        .chain(0x268..=0x26f)
        .chain([0x2ff])
}

/// Access to a vCPU's MSRs.
pub trait MsrAccess {
    /// Reads the MSRs in `indices`; logs and skips each that is refused.
    fn read_msrs(&self, indices: &[u32]) -> Result<Vec<kvm_msr_entry>, ApiError>;

    /// Writes MSRs in order; returns the first that is refused, if any.
    fn write_msrs(&self, entries: &[kvm_msr_entry]) -> Result<Option<kvm_msr_entry>, ApiError>;
}

impl MsrAccess for VcpuFd {
    fn read_msrs(&self, indices: &[u32]) -> Result<Vec<kvm_msr_entry>, ApiError> {
        let mut found = Vec::with_capacity(indices.len());
        let mut rest = indices;
        while !rest.is_empty() {
            let ask: Vec<_> = rest
                .iter()
                .take(KVM_MAX_MSR_ENTRIES)
                .map(|&index| msr_entry(index, 0))
                .collect();
            let mut msrs =
                Msrs::from_entries(&ask).map_err(|error| kvm_fault("MSRs", format!("{error:?}")))?;
            // KVM stops at the first one it refuses and returns how many it read.
            let read = self
                .get_msrs(&mut msrs)
                .map_err(|error| kvm_fault("read MSRs", error))?;
            found.extend_from_slice(&msrs.as_slice()[..read]);
            if read < ask.len() {
                debug!(
                    msr = format!("{:#x}", rest[read]),
                    "KVM lists an MSR but refuses to read it; left out"
                );
                rest = &rest[read + 1..];
            } else {
                rest = &rest[read..];
            }
        }
        Ok(found)
    }

    fn write_msrs(&self, entries: &[kvm_msr_entry]) -> Result<Option<kvm_msr_entry>, ApiError> {
        for chunk in entries.chunks(KVM_MAX_MSR_ENTRIES) {
            let msrs = Msrs::from_entries(chunk).map_err(|error| kvm_fault("MSRs", format!("{error:?}")))?;
            let written = self
                .set_msrs(&msrs)
                .map_err(|error| kvm_fault("write MSRs", error))?;
            if written < chunk.len() {
                return Ok(Some(chunk[written]));
            }
        }
        Ok(None)
    }
}

/// Whether an MSR belongs to a feature that a guest with these MSRs and this CPUID does not see.
fn is_hidden(index: u32, msrs: &[kvm_msr_entry], cpuid: &[kvm_cpuid_entry2]) -> bool {
    if index == TSX_CTRL {
        let shows = |msr: &kvm_msr_entry| msr.index == ARCH_CAPABILITIES && msr.data & TSX_CTRL_MSR != 0;
        return !(profile::shows_arch_capabilities(cpuid) && msrs.iter().any(shows));
    }
    FEATURE_MSRS
        .iter()
        .filter(|(indices, _)| indices.contains(&index))
        .any(|(_, shown_by)| shown_by.is_none_or(|(place, bit)| !has_bit(cpuid, place, bit)))
}

/// Restores the MSRs of a guest with this CPUID. One that the vCPU refuses is accepted if it has the value already,
/// is 0 and does not exist here, or belongs to a feature that the guest does not see.
///
/// A hidden `TSX_CTRL` keeps the value that KVM gave it with the CPUID: the saved one depends on the source's CPU, and could
/// switch TSX on again for a guest that must not have it.
pub fn restore(
    vcpu: &impl MsrAccess,
    msrs: &[kvm_msr_entry],
    cpuid: &[kvm_cpuid_entry2],
) -> Result<(), ApiError> {
    let keeps_own = |msr: &&kvm_msr_entry| msr.index == TSX_CTRL && is_hidden(TSX_CTRL, msrs, cpuid);
    let wanted: Vec<_> = msrs.iter().filter(|msr| !keeps_own(msr)).copied().collect();
    let mut rest = wanted.as_slice();
    while let Some(failed) = vcpu.write_msrs(rest)? {
        let has = vcpu.read_msrs(&[failed.index])?;
        if has.first().map_or(0, |msr| msr.data) != failed.data && !is_hidden(failed.index, msrs, cpuid) {
            let message = format!(
                "KVM refuses the saved MSR {:#x} = {:#x}",
                failed.index, failed.data
            );
            return Err(bad(message));
        }
        debug!(
            msr = format!("{:#x}", failed.index),
            "KVM refuses an MSR that the guest does not need"
        );
        let at = rest
            .iter()
            .position(|msr| msr.index == failed.index)
            .expect("it is one of them");
        rest = &rest[at + 1..];
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    const PERF_CAPABILITIES: u32 = 0x345;
    const PDCM: u32 = 1 << 15;

    /// A vCPU that has these MSRs, and accepts no bits but those of their masks.
    struct Fake {
        masks: BTreeMap<u32, u64>,
        values: RefCell<BTreeMap<u32, u64>>,
    }

    impl Fake {
        fn new(masks: impl IntoIterator<Item = (u32, u64)>) -> Self {
            Self {
                masks: masks.into_iter().collect(),
                values: RefCell::default(),
            }
        }
    }

    impl MsrAccess for Fake {
        fn read_msrs(&self, indices: &[u32]) -> Result<Vec<kvm_msr_entry>, ApiError> {
            let values = self.values.borrow();
            let known = indices.iter().filter(|index| self.masks.contains_key(index));
            Ok(known
                .map(|index| msr_entry(*index, values.get(index).copied().unwrap_or(0)))
                .collect())
        }

        fn write_msrs(&self, entries: &[kvm_msr_entry]) -> Result<Option<kvm_msr_entry>, ApiError> {
            for entry in entries {
                match self.masks.get(&entry.index) {
                    Some(mask) if entry.data & !mask == 0 => {
                        self.values.borrow_mut().insert(entry.index, entry.data);
                    }
                    _ => return Ok(Some(*entry)),
                }
            }
            Ok(None)
        }
    }

    fn leaf_1(ecx: u32) -> [kvm_cpuid_entry2; 1] {
        [kvm_cpuid_entry2 {
            function: 1,
            ecx,
            ..Default::default()
        }]
    }

    #[test]
    fn a_value_of_a_hidden_feature_is_left_out_and_the_rest_is_restored() {
        let target = Fake::new([(0x174, u64::MAX), (PERF_CAPABILITIES, 0xff), (0x277, u64::MAX)]);
        let saved = [
            msr_entry(0x174, 16),
            msr_entry(PERF_CAPABILITIES, 0x2000),
            msr_entry(0x122, 1),
            msr_entry(0x4000_0022, 2_000_000_000),
            msr_entry(0x277, 7),
        ];
        restore(&target, &saved, &leaf_1(0)).unwrap();
        assert_eq!(
            target.values.into_inner(),
            BTreeMap::from([(0x174, 16), (0x277, 7)])
        );
    }

    #[test]
    fn a_value_that_the_guest_can_see_is_needed() {
        let target = Fake::new([(PERF_CAPABILITIES, 0xff)]);
        let fault = restore(&target, &[msr_entry(PERF_CAPABILITIES, 0x2000)], &leaf_1(PDCM)).unwrap_err();
        assert!(fault.message.contains("0x345 = 0x2000"), "{fault}");
        let fault = restore(&target, &[msr_entry(0xc000_0103, 1)], &leaf_1(0)).unwrap_err();
        assert!(fault.message.contains("0xc0000103"), "{fault}");
    }

    #[test]
    fn a_guest_that_sees_its_immunities_needs_the_control_of_tsx_only_if_they_name_it() {
        let shown = [kvm_cpuid_entry2 {
            function: 7,
            edx: 1 << 29,
            ..Default::default()
        }];
        let without_tsx = || Fake::new([(ARCH_CAPABILITIES, u64::MAX)]);
        let saved = |register| [msr_entry(ARCH_CAPABILITIES, register), msr_entry(TSX_CTRL, 1)];
        restore(&without_tsx(), &saved(0b10), &shown).unwrap();
        let fault = restore(&without_tsx(), &saved(TSX_CTRL_MSR), &shown).unwrap_err();
        assert!(fault.message.contains("0x122"), "{fault}");
    }

    #[test]
    fn tsx_stays_off_for_a_guest_that_does_not_see_its_control() {
        const RTM_DISABLE: u64 = 1;
        let target = Fake::new([(0x174, u64::MAX), (TSX_CTRL, u64::MAX)]);
        // As KVM does when it gets the CPUID.
        target.write_msrs(&[msr_entry(TSX_CTRL, RTM_DISABLE)]).unwrap();
        restore(
            &target,
            &[msr_entry(TSX_CTRL, 0), msr_entry(0x174, 16)],
            &leaf_1(0),
        )
        .unwrap();
        assert_eq!(
            target.values.into_inner(),
            BTreeMap::from([(TSX_CTRL, RTM_DISABLE), (0x174, 16)])
        );
    }

    proptest! {
        #[test]
        fn zeroes_are_never_refused_and_all_that_the_target_accepts_is_restored(
            saved in proptest::collection::btree_map(0x170_u32..0x1ff, any::<u64>(), 0..40),
            missing in proptest::collection::btree_set(0x170_u32..0x1ff, 0..40),
        ) {
            let saved: Vec<_> = saved
                .iter()
                .map(|(&index, &data)| msr_entry(index, if missing.contains(&index) { 0 } else { data }))
                .collect();
            let known = (0x170..0x1ff).filter(|index| !missing.contains(index));
            let target = Fake::new(known.map(|index| (index, u64::MAX)));
            restore(&target, &saved, &[]).unwrap();
            let wanted = saved.iter().filter(|msr| !missing.contains(&msr.index));
            let wanted: BTreeMap<_, _> = wanted.map(|msr| (msr.index, msr.data)).collect();
            prop_assert_eq!(target.values.into_inner(), wanted);
        }
    }
}
