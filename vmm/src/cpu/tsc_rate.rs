//! The rate of a guest's TSC on hosts whose rates differ. Pure functions.
//!
//! | guest | host with TSC scaling | host without |
//! | --- | --- | --- |
//! | fixed rate | keeps its rate | is refused, unless the rates match |
//! | variable rate | keeps its rate | continues at the host's rate |
//!
//! The cluster chooses a variable rate for a booting guest if no fixed one fits all hosts. Such a guest sees neither an
//! invariant TSC nor the TSC deadline timer. It then reads the time from kvmclock, and programs the local APIC's timer in
//! bus cycles; neither depends on the host's rate.
//!
//! KVM's catch-up mode is no alternative: it only raises a rate, lets the TSC jump at exits from the guest, and ends the
//! stable kvmclock (`set_tsc_khz` and `kvm_guest_time_update` in Linux's `arch/x86/kvm/x86.c`).

use drover_proto::ApiError;
use drover_proto::cpu::{TSC_KHZ, tsc_rates_match};
use kvm_bindings::kvm_cpuid_entry2;

use super::features::{LEAF_1, find};
use super::topology::TSC_DEADLINE;
use crate::save::bad;

/// KVM offers nothing in this leaf but the invariant TSC.
const LEAF_INVARIANT_TSC: u32 = 0x8000_0007;

/// The rate that these optional features ask for, in kHz.
pub(super) fn requested_khz(optional: &[String]) -> Option<u32> {
    optional
        .iter()
        .find_map(|name| name.strip_prefix(TSC_KHZ)?.parse().ok())
}

/// Hides the features that promise a fixed rate.
pub(super) fn make_variable(cpuid: &mut Vec<kvm_cpuid_entry2>) {
    cpuid.retain(|entry| entry.function != LEAF_INVARIANT_TSC);
    for entry in cpuid.iter_mut().filter(|entry| entry.function == LEAF_1) {
        entry.ecx &= !TSC_DEADLINE;
    }
}

/// Whether [`make_variable`] was applied. Any other guest has the leaf of the invariant TSC, even if it is empty. So the saved
/// CPUID carries the choice, also through VMMs that do not know of it.
pub(super) fn is_variable(cpuid: &[kvm_cpuid_entry2]) -> bool {
    find(cpuid, LEAF_INVARIANT_TSC, 0).is_none()
        && find(cpuid, LEAF_1, 0).is_some_and(|entry| entry.ecx & TSC_DEADLINE == 0)
}

/// Whether the TSC of a guest with this CPUID changes its rate on this host. A rate of 0 is unknown.
///
/// # Errors
/// It would, but the guest relies on it.
pub(super) fn changes(
    cpuid: &[kvm_cpuid_entry2],
    saved_khz: u32,
    host_khz: u32,
    can_scale: bool,
) -> Result<bool, ApiError> {
    let changes = !can_scale && !tsc_rates_match(saved_khz, host_khz);
    if changes && !is_variable(cpuid) {
        return Err(bad(format!(
            "the guest's TSC runs at {saved_khz} kHz, this host's at {host_khz} kHz, and its KVM cannot scale \
             it: use a host with a TSC of {saved_khz} kHz, or with TSC scaling"
        )));
    }
    Ok(changes)
}

#[cfg(test)]
mod tests {
    use drover_proto::Code;
    use drover_vmm_config::CpuProfile;

    use super::*;
    use crate::cpu::profile::guest_cpuid;
    use crate::cpu::profile::tests::{everything_of, owned, remove};

    fn fixed() -> Vec<kvm_cpuid_entry2> {
        guest_cpuid(CpuProfile::Baseline, &[], &everything_of("GenuineIntel"), 1).unwrap()
    }

    #[test]
    fn a_different_tsc_rate_is_refused_without_scaling() {
        let fault = changes(&fixed(), 2_000_000, 2_500_000, false).unwrap_err();
        assert_eq!(fault.code, Code::BadState);
        assert!(
            fault.message.contains("2000000 kHz") && fault.message.contains("2500000 kHz"),
            "{fault}"
        );
        assert!(changes(&fixed(), 2_000_501, 2_000_000, false).is_err());
        assert!(changes(&fixed(), 1_999_499, 2_000_000, false).is_err());
    }

    #[test]
    fn a_similar_unknown_or_scalable_tsc_rate_is_accepted() {
        for (saved, host, can_scale) in [
            (2_000_500, 2_000_000, false),
            (1_999_500, 2_000_000, false),
            (0, 2_000_000, false),
            (2_000_000, 0, false),
            (2_000_000, 2_500_000, true),
        ] {
            assert_eq!(
                changes(&fixed(), saved, host, can_scale),
                Ok(false),
                "{saved} on {host}"
            );
        }
    }

    #[test]
    fn only_a_guest_that_booted_with_a_variable_rate_may_change_it() {
        let mut variable = fixed();
        make_variable(&mut variable);
        assert_eq!(changes(&variable, 2_000_000, 2_500_000, false), Ok(true));
        assert_eq!(changes(&variable, 2_000_000, 2_500_000, true), Ok(false));
        // As the first release booted it on a host that has neither feature.
        let mut old = remove(fixed(), "tsc_deadline");
        for entry in old
            .iter_mut()
            .filter(|entry| entry.function == LEAF_INVARIANT_TSC)
        {
            entry.edx = 0;
        }
        assert!(changes(&old, 2_000_000, 2_500_000, false).is_err());
    }

    #[test]
    fn the_rate_is_found_among_the_optional_features() {
        assert_eq!(
            requested_khz(&owned(&["pcid", "tsc_khz=2400000"])),
            Some(2_400_000)
        );
        assert_eq!(requested_khz(&owned(&["pcid", "tsc_khz=fast"])), None);
    }
}
