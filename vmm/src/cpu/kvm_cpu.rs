//! Describes this host's CPU to the controllers, so that placement knows which guests [`super::state`] and KVM would refuse.
//!
//! Controllers compare the IDs of features between versions of the VMM, so an ID never changes:
//!
//! | ID | feature |
//! | --- | --- |
//! | `7.0.ebx.5` | a bit of CPUID: leaf in hexadecimal, subleaf, register, bit |
//! | `mds_no` | a named bit of `IA32_ARCH_CAPABILITIES` |
//! | `pmu.counter.3` | a general-purpose performance counter |
//! | `pmu.lbr.5`, `pmu.pebs.4`, `pmu.bit.13` | a format or another bit of `IA32_PERF_CAPABILITIES` |

use drover_proto::ApiError;
use drover_proto::v1::KvmCpu;
use kvm_bindings::kvm_cpuid_entry2;
use kvm_ioctls::{Cap, Kvm};

use super::features::{
    self, FEATURE_REGISTERS, FEATURES, Kind, LEAF_1_ECX, LEAF_SIZES, UNLISTED, find, has_bit,
};
use super::host::{HostCpu, feature_msr};
use super::{arch_capabilities, kvm_fault, profile};

/// Intel's performance counters.
const LEAF_PMU: u32 = 0xa;
const PERF_CAPABILITIES: u32 = 0x345;
/// The bit in leaf 1, ECX, that shows that register.
const PDCM: u32 = 15;

/// Queries KVM.
pub fn query(kvm: &Kvm) -> Result<KvmCpu, ApiError> {
    let vm = kvm.create_vm().map_err(|error| kvm_fault("create a VM", error))?;
    let vcpu = vm
        .create_vcpu(0)
        .map_err(|error| kvm_fault("create a vCPU", error))?;
    let perf_capabilities = feature_msr(kvm, PERF_CAPABILITIES).unwrap_or(0);
    Ok(KvmCpu {
        tsc_khz: vcpu.get_tsc_khz().unwrap_or(0),
        tsc_scaling: kvm.check_extension(Cap::TscControl),
        ..describe(&HostCpu::query(kvm)?, perf_capabilities)
    })
}

/// Everything except the TSC.
fn describe(host: &HostCpu, perf_capabilities: u64) -> KvmCpu {
    let shown: Vec<_> = host.cpuid.iter().filter_map(profile::without_unsaved).collect();
    let mut level_features: Vec<String> = features::of(&shown)
        .filter(|(.., name, kind)| matches!(kind, Kind::Level(_)) && !UNLISTED.contains(name))
        .map(|feature| feature.2.to_owned())
        .collect();
    let mut other_features = other_cpuid_bits(&shown);
    other_features.extend(
        arch_capabilities::held(host.arch_capabilities)
            .into_iter()
            .map(str::to_owned),
    );
    other_features.extend(pmu_features(&shown, perf_capabilities));
    level_features.sort_unstable();
    other_features.sort_unstable();
    KvmCpu {
        address_bits: address_bits(&shown),
        level_features,
        other_features,
        ..KvmCpu::default()
    }
}

/// The features that belong to no level, without the other vendor's controls.
fn other_cpuid_bits(cpuid: &[kvm_cpuid_entry2]) -> Vec<String> {
    let mut found = Vec::new();
    for place in FEATURE_REGISTERS {
        let (leaf, subleaf, register) = place;
        for bit in (0..32).filter(|bit| has_bit(cpuid, place, *bit)) {
            let id = format!("{leaf:x}.{subleaf}.{register:?}.{bit}").to_lowercase();
            match FEATURES
                .iter()
                .find(|feature| (feature.0, feature.1) == (place, bit))
            {
                None => found.push(id),
                Some((.., Kind::Level(_))) => {}
                Some((.., name, _)) if features::has(cpuid, name) => found.push(format!("{id}/{name}")),
                Some(_) => {}
            }
        }
    }
    found
}

/// KVM refuses the registers of a counter that it lacks, and `IA32_PERF_CAPABILITIES` with other formats or bits.
fn pmu_features(cpuid: &[kvm_cpuid_entry2], perf_capabilities: u64) -> Vec<String> {
    // Intel SDM volume 3, "Architectural Performance Monitoring"; volume 4, IA32_PERF_CAPABILITIES.
    const FORMATS: [(&str, u64); 2] = [("lbr", 0x3f), ("pebs", 0xf00)];
    let counters = find(cpuid, LEAF_PMU, 0).map_or(0, |leaf| leaf.eax >> 8 & 0xff);
    let mut found: Vec<String> = (0..counters).map(|at| format!("pmu.counter.{at}")).collect();
    if !has_bit(cpuid, LEAF_1_ECX, PDCM) {
        return found;
    }
    let mut rest = perf_capabilities;
    for (name, mask) in FORMATS {
        if rest & mask != 0 {
            found.push(format!("pmu.{name}.{}", (rest & mask) >> mask.trailing_zeros()));
        }
        rest &= !mask;
    }
    found.extend(
        (0..64_u32)
            .filter(|bit| rest >> *bit & 1 == 1)
            .map(|bit| format!("pmu.bit.{bit}")),
    );
    found
}

/// The CPU's width, or the smaller one that KVM can map if it names one (since Linux 6.10).
fn address_bits(cpuid: &[kvm_cpuid_entry2]) -> u32 {
    let sizes = find(cpuid, LEAF_SIZES, 0).map_or(0, |leaf| leaf.eax);
    match sizes >> 16 & 0xff {
        0 => sizes & 0xff,
        mappable => mappable.min(sizes & 0xff),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cpu::profile::tests::{everything_of, remove};

    fn described(cpuid: Vec<kvm_cpuid_entry2>) -> KvmCpu {
        let host = HostCpu {
            cpuid,
            arch_capabilities: 1 << 5,
            needs_bhi_ctrl: false,
        };
        describe(&host, 0x2005)
    }

    #[test]
    fn every_feature_for_which_a_restore_is_refused_changes_the_description() {
        for vendor in ["GenuineIntel", "AuthenticAMD"] {
            let all = everything_of(vendor);
            let complete = described(all.clone());
            for (.., name, _) in FEATURES {
                let less = remove(all.clone(), name);
                let is_refused = !features::missing(&all, &less).is_empty();
                assert_eq!(described(less) != complete, is_refused, "{name} of {vendor}");
            }
        }
    }

    #[test]
    fn features_have_stable_ids() {
        let found = described(everything_of("GenuineIntel")).other_features;
        let has = |id: &str| found.iter().any(|feature| feature == id);
        // After AES come RTM and the state of AVX-512.
        for id in [
            "1.0.ecx.25/aes",
            "7.0.ebx.11",
            "d.0.eax.7",
            "mds_no",
            "pmu.counter.0",
            "pmu.lbr.5",
            "pmu.bit.13",
        ] {
            assert!(has(id), "{id}");
        }
        assert!(!has("1.0.ecx.5"), "no guest sees VMX");
    }

    #[test]
    fn the_address_width_is_what_kvm_can_map() {
        for (eax, bits) in [(0x3027, 39), (0x30_3934, 48)] {
            let leaf = kvm_cpuid_entry2 {
                function: LEAF_SIZES,
                eax,
                ..Default::default()
            };
            assert_eq!(address_bits(&[leaf]), bits);
        }
    }
}
