//! The time that a guest reads from its kvmclock page, which can be ahead of the time that KVM reports.
//!
//! `KVM_GET_CLOCK` counts by the host's TSC. With a scaled TSC the page has the guest's rate, rounded down to whole kHz, and
//! gains some 35 ms a day at 2.5 GHz. If KVM's time were saved, the guest's clock would step back by that much.
//!
//! Layout and formula: Linux, Documentation/virt/kvm/x86/msr.rst, `MSR_KVM_SYSTEM_TIME_NEW`.

use vm_memory::{Bytes, GuestAddress};

use super::msrs::{MSR_KVM_SYSTEM_TIME, MSR_KVM_SYSTEM_TIME_NEW, MSR_TSC};
use crate::memory::Memory;
use crate::save::SavedVcpu;

/// Size of `pvclock_vcpu_time_info`.
const INFO_BYTES: usize = 32;
/// The guest can write its page, so its lead is limited: to the delay between reading KVM's clock and the vCPU's TSC, plus
/// 100 ppm of KVM's clock. The rounding explains 1 ppm at 1 GHz.
const LEAD_NS_MAX: u64 = 100_000_000;
const LEAD_DIVISOR: u64 = 10_000;

/// The time that the guest reads at the saved TSC of this vCPU, nanoseconds. `None`: the vCPU has no valid page.
pub fn guest_time_ns(vcpu: &SavedVcpu, memory: &Memory) -> Option<u64> {
    let msr = |index: u32| {
        vcpu.msrs
            .iter()
            .find(|msr| msr.index == index)
            .map(|msr| msr.data)
    };
    let register = msr(MSR_KVM_SYSTEM_TIME_NEW).or_else(|| msr(MSR_KVM_SYSTEM_TIME))?;
    // Bit 0 enables the page.
    if register & 1 == 0 {
        return None;
    }
    let mut info = [0; INFO_BYTES];
    memory
        .mapped()
        .read_slice(&mut info, GuestAddress(register & !1))
        .ok()?;
    time_ns(&info, msr(MSR_TSC)?)
}

/// The time to save: the guest's, but neither before KVM's nor implausibly far after it.
pub fn bounded_ns(kvm_ns: u64, guest_ns: u64) -> u64 {
    guest_ns.clamp(kvm_ns, kvm_ns.saturating_add(LEAD_NS_MAX + kvm_ns / LEAD_DIVISOR))
}

fn time_ns(info: &[u8; INFO_BYTES], tsc: u64) -> Option<u64> {
    // An odd version marks an incomplete update.
    if info[0] & 1 == 1 {
        return None;
    }
    let base_tsc = u64::from_le_bytes(info[8..16].try_into().ok()?);
    let base_ns = u64::from_le_bytes(info[16..24].try_into().ok()?);
    let multiplier = u32::from_le_bytes(info[24..28].try_into().ok()?);
    let shift = info[28].cast_signed();
    let (ticks, by) = (tsc.wrapping_sub(base_tsc), u32::from(shift.unsigned_abs()));
    let ticks = if shift < 0 {
        ticks.checked_shr(by)?
    } else {
        ticks.checked_shl(by)?
    };
    let since_ns = u64::try_from((u128::from(ticks) * u128::from(multiplier)) >> 32).ok()?;
    base_ns.checked_add(since_ns)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::sys::time::NS_PER_S;

    #[test]
    fn the_lead_of_a_day_with_a_scaled_tsc_is_kept() {
        // A TSC of 2,500,000 kHz, which KVM describes as 2,499,999 kHz: half the ticks, times this fraction of 2^32.
        let multiplier = u32::try_from((2_000_000_u64 << 32) / 2_499_999).unwrap();
        let mut info = [0; INFO_BYTES];
        info[8..16].copy_from_slice(&1_000_u64.to_le_bytes());
        info[16..24].copy_from_slice(&NS_PER_S.to_le_bytes());
        info[24..28].copy_from_slice(&multiplier.to_le_bytes());
        info[28] = (-1_i8).cast_unsigned();
        let guest_ns = time_ns(&info, 1_000 + 86_400 * 2_500_000_000).unwrap();
        let kvm_ns = 86_401 * NS_PER_S;
        assert_eq!((bounded_ns(kvm_ns, guest_ns) - kvm_ns) / 1_000_000, 34);
    }

    #[test]
    fn a_forged_time_is_limited() {
        assert_eq!(bounded_ns(NS_PER_S, 0), NS_PER_S);
        assert_eq!(bounded_ns(NS_PER_S, u64::MAX), 1_100_100_000);
    }

    proptest! {
        #[test]
        fn no_page_causes_a_panic(info in any::<[u8; INFO_BYTES]>(), tsc in any::<u64>(), kvm_ns in any::<u64>()) {
            prop_assert!(bounded_ns(kvm_ns, time_ns(&info, tsc).unwrap_or(0)) >= kvm_ns);
        }
    }
}
