use proptest::prelude::*;

use super::*;
use crate::cpu::features::{extensions, find, has, missing, optional, vendor};
use crate::cpu::topology::{HTT, LEAF_AMD_TOPOLOGY, TSC_DEADLINE, for_vcpu};

const LEVELS: [CpuProfile; 3] = [CpuProfile::Baseline, CpuProfile::V2, CpuProfile::V3];
/// Component, size and offset in the XSAVE area of Intel's CPUs (SDM volume 1, chapter 13).
const XSAVE_AREA: [(u32, u32, u32); 9] = [
    (2, 0x100, 0x240),
    (5, 0x40, 0x440),
    (6, 0x200, 0x480),
    (7, 0x400, 0x680),
    (9, 8, 0xa80),
    (11, 0x10, 0),
    (12, 0x18, 0),
    (17, 0x40, 0xac0),
    (18, 0x2000, 0xb00),
];

/// A CPU of this vendor that has every bit.
pub(in crate::cpu) fn everything_of(vendor: &str) -> Vec<kvm_cpuid_entry2> {
    let leaf = |function, index| kvm_cpuid_entry2 {
        function,
        index,
        eax: u32::MAX,
        ebx: u32::MAX,
        ecx: u32::MAX,
        edx: u32::MAX,
        ..Default::default()
    };
    let letters = |at: usize| u32::from_le_bytes(vendor.as_bytes()[at..at + 4].try_into().unwrap());
    let mut entries = vec![kvm_cpuid_entry2 {
        ebx: letters(0),
        edx: letters(4),
        ecx: letters(8),
        ..leaf(0, 0)
    }];
    let basic = [
        1,
        4,
        6,
        7,
        0xa,
        0xd,
        0x14,
        0x1d,
        0x1e,
        LEAF_KVM,
        LEAF_KVM_FEATURES,
    ];
    let extended = [
        LEAF_EXT,
        0x8000_0007,
        LEAF_SIZES,
        LEAF_SVM,
        LEAF_AMD_TOPOLOGY,
        LEAF_EXT_2,
    ];
    entries.extend(
        basic
            .into_iter()
            .chain(extended)
            .map(|function| leaf(function, 0)),
    );
    entries.extend([leaf(LEAF_7, 1), leaf(LEAF_7, 2), leaf(LEAF_XSAVE, 1)]);
    entries.extend(XSAVE_AREA.map(|(component, eax, ebx)| kvm_cpuid_entry2 {
        eax,
        ebx,
        ..leaf(LEAF_XSAVE, component)
    }));
    entries
}

fn everything() -> Vec<kvm_cpuid_entry2> {
    everything_of("GenuineIntel")
}

pub(in crate::cpu) fn remove(mut entries: Vec<kvm_cpuid_entry2>, name: &str) -> Vec<kvm_cpuid_entry2> {
    let &((function, index, register), bit, ..) = FEATURES.iter().find(|f| f.2 == name).unwrap();
    for entry in &mut entries {
        if (entry.function, entry.index) == (function, index) {
            *match register {
                Eax => &mut entry.eax,
                Ebx => &mut entry.ebx,
                Ecx => &mut entry.ecx,
                Edx => &mut entry.edx,
            } &= !(1 << bit);
        }
    }
    entries
}

fn without(name: &str) -> Vec<kvm_cpuid_entry2> {
    remove(everything(), name)
}

pub(in crate::cpu) fn owned(names: &[&str]) -> Vec<String> {
    names.iter().map(|name| (*name).to_owned()).collect()
}

fn leaf(entries: &[kvm_cpuid_entry2], function: u32) -> &kvm_cpuid_entry2 {
    find(entries, function, 0).unwrap()
}

#[test]
fn a_level_has_exactly_its_features() {
    let v2 = guest_cpuid(CpuProfile::V2, &[], &everything(), 1).unwrap();
    assert!(has(&v2, "sse4_2") && extensions(&v2).is_empty());
    for function in [0xa, 0xd, 0x14, LEAF_EXT_2] {
        assert!(find(&v2, function, 0).is_none(), "{function:#x}");
    }
    assert_eq!(leaf(&v2, LEAF_KVM_FEATURES).eax, KVM_FEATURES);
    assert_eq!(leaf(&v2, LEAF_7).eax, 0);
    let v3 = guest_cpuid(CpuProfile::V3, &[], &everything(), 1).unwrap();
    assert!(has(&v3, "avx2") && !has(&v3, "aes"));
    assert_eq!((leaf(&v3, 0xd).eax, leaf(&v3, 0xd).ecx), (0b111, 0x340));
    assert!(find(&v3, 0xd, 1).is_none() && find(&v3, 0xd, 9).is_none());
}

#[test]
fn named_extensions_come_with_their_state_components() {
    let host = everything();
    let guest = |names: &[&str]| guest_cpuid(CpuProfile::Baseline, &owned(names), &host, 1).unwrap();
    let all = guest(&extensions(&host));
    // The bits as the SDM has them, not from the table: AES, PCLMULQDQ, RDRAND; AVX2, SMEP, ERMS, SMAP, SHA.
    for (register, bits) in [
        (leaf(&all, 1).ecx, &[25, 1, 30][..]),
        (leaf(&all, 7).ebx, &[5, 7, 9, 20, 29]),
    ] {
        assert!(bits.iter().all(|bit| register >> bit & 1 == 1), "{register:#x}");
    }
    assert_eq!(leaf(&all, 7).eax, 1);
    for (guest, xcr0, bytes) in [
        (all, 0x2e7, 0xa88),
        (guest(&["xsave", "avx", "avx512f"]), 0xe7, 0xa80),
        (guest(&["xsave", "aes"]), 0b11, 0x240),
    ] {
        assert_eq!((leaf(&guest, 0xd).eax, leaf(&guest, 0xd).ecx), (xcr0, bytes));
        let described = (2..32).filter(|component| find(&guest, 0xd, *component).is_some());
        assert_eq!(
            described.fold(0b11, |bits, component| bits | 1 << component),
            xcr0
        );
        assert!(find(&guest, 0xd, 1).is_none_or(|leaf| leaf.ecx | leaf.edx == 0));
    }
}

#[test]
fn no_profile_has_features_with_unsaved_state() {
    let all = owned(&[optional(&everything()), extensions(&everything())].concat());
    for profile in LEVELS.into_iter().chain([CpuProfile::Host]) {
        let entries = guest_cpuid(profile, &all, &everything(), 1).unwrap();
        let ecx = |function| leaf(&entries, function).ecx;
        assert_eq!((ecx(LEAF_1) & VMX, ecx(LEAF_EXT) & SVM), (0, 0), "{profile:?}");
        assert_eq!(ecx(LEAF_7) & SHSTK, 0, "{profile:?}");
        assert_eq!(leaf(&entries, LEAF_7).edx & (IBT | AMX), 0, "{profile:?}");
        for (function, index) in [
            (LEAF_SVM, 0),
            (0x1d, 0),
            (0x1e, 0),
            (0xd, 11),
            (0xd, 12),
            (0xd, 17),
            (0xd, 18),
        ] {
            assert!(find(&entries, function, index).is_none(), "{profile:?}");
        }
        assert_eq!(leaf(&entries, 0xd).eax & 0x6_0000, 0, "{profile:?}");
        assert_eq!(ecx(0xd), 0xa88, "it fits the 4 KiB that are saved");
        assert_eq!(find(&entries, 0xd, 1).unwrap().ecx & 0x1800, 0, "{profile:?}");
    }
    let host = guest_cpuid(CpuProfile::Host, &[], &everything(), 1).unwrap();
    assert_eq!(leaf(&host, LEAF_1).ecx, !VMX, "all else is shown");
}

#[test]
fn a_level_unsupported_by_the_host_is_refused_except_for_baseline() {
    let fault = guest_cpuid(CpuProfile::V2, &[], &without("cx16"), 1).unwrap_err();
    assert_eq!(fault.code, Code::KvmUnusable);
    assert!(fault.message.contains("cx16"), "{}", fault.message);
    let baseline = guest_cpuid(CpuProfile::Baseline, &[], &without("cx16"), 1).unwrap();
    assert_eq!(leaf(&baseline, 1).ecx & 1 << 13, 0);
}

#[test]
fn the_tsc_deadline_timer_is_shown_even_if_kvm_does_not_list_it() {
    for profile in [CpuProfile::Baseline, CpuProfile::Host] {
        let entries = guest_cpuid(profile, &[], &without("tsc_deadline"), 1).unwrap();
        assert_ne!(leaf(&entries, LEAF_1).ecx & TSC_DEADLINE, 0, "{profile:?}");
    }
}

#[test]
fn each_vendor_has_its_own_controls_and_a_level_shows_those_that_the_cluster_names() {
    for (vendor, own, other) in [
        ("GenuineIntel", "spec_ctrl", "amd_ibrs"),
        ("AuthenticAMD", "autoibrs", "spec_ctrl"),
        ("HygonGenuine", "amd_ibrs", "bhi_ctrl"),
    ] {
        let host = everything_of(vendor);
        let names = optional(&host);
        assert!(names.contains(&own) && names.contains(&"pcid") && !names.contains(&other));
        for profile in LEVELS {
            let hidden = guest_cpuid(profile, &[], &host, 1).unwrap();
            assert!(optional(&hidden).is_empty(), "{profile:?}");
            let shown = guest_cpuid(profile, &owned(&names), &host, 1).unwrap();
            assert_eq!(optional(&shown), names, "{profile:?}");
            // Steal time, spinlocks and TLB flush.
            let aids = 1 << 5 | 1 << 7 | 1 << 9;
            assert_eq!(leaf(&shown, LEAF_KVM_FEATURES).eax & aids, aids);
        }
        let guest = guest_cpuid(CpuProfile::Host, &[], &host, 1).unwrap();
        assert_eq!(optional(&guest), names, "it sees all");
    }
}

#[test]
fn arat_flush_l1d_and_the_tsa_bits_are_shown_only_if_named() {
    let guest = |vendor, names: &[&str]| {
        guest_cpuid(CpuProfile::V2, &owned(names), &everything_of(vendor), 1).unwrap()
    };
    let intel = guest("GenuineIntel", &["arat", "flush_l1d"]);
    assert_eq!((leaf(&intel, 6).eax, leaf(&intel, 6).ecx), (1 << 2, 0));
    assert_eq!(leaf(&intel, 7).edx, 1 << 28);
    let amd = guest("AuthenticAMD", &["tsa_l1_no", "tsa_sq_no"]);
    assert_eq!(leaf(&amd, 0x8000_0021).ecx, 0b110);
    assert!(find(&amd, 6, 0).is_none());
}

#[test]
fn a_guest_does_not_move_to_a_host_without_a_feature_that_it_has_seen() {
    let guest = guest_cpuid(CpuProfile::V2, &owned(&["pcid", "aes"]), &everything(), 1).unwrap();
    assert_eq!(missing(&guest, &without("pcid")), ["pcid"]);
    assert_eq!(missing(&guest, &without("aes")), ["aes"]);
    for unseen in ["ssbd", "avx2", "osxsave"] {
        assert!(missing(&guest, &without(unseen)).is_empty());
    }
    let amd = || everything_of("AuthenticAMD");
    let guest = guest_cpuid(CpuProfile::Host, &[], &amd(), 1).unwrap();
    assert_eq!(missing(&guest, &remove(amd(), "amd_ibpb")), ["amd_ibpb"]);
    assert!(
        missing(&guest, &remove(amd(), "ssbd")).is_empty(),
        "it uses AMD's"
    );
}

fn nameable() -> Vec<&'static str> {
    let mut names = [optional(&everything()), extensions(&everything())].concat();
    // Its own subleaf of features is not shown without it.
    names.retain(|name| *name != "xsave");
    names
}

proptest! {
    #[test]
    fn a_level_shows_what_the_cluster_names_and_kvm_supports(
        lacking in proptest::sample::subsequence(nameable(), 0..=nameable().len()),
        named in proptest::sample::subsequence(nameable(), 0..=nameable().len()),
    ) {
        let host = lacking.iter().copied().fold(everything(), remove);
        let all = owned(&[&named[..], &["xsave", "unknown"]].concat());
        let shown = guest_cpuid(CpuProfile::Baseline, &all, &host, 1).unwrap();
        for name in nameable() {
            prop_assert_eq!(has(&shown, name), named.contains(&name) && !lacking.contains(&name), "{}", name);
        }
        prop_assert!(missing(&shown, &host).is_empty());
    }
}

#[test]
fn every_vcpu_has_its_own_apic_id_in_one_package() {
    let all = guest_cpuid(CpuProfile::V2, &[], &everything(), 3).unwrap();
    let on_amd = guest_cpuid(CpuProfile::Host, &[], &everything_of("AuthenticAMD"), 3).unwrap();
    assert!(find(&all, LEAF_AMD_TOPOLOGY, 0).is_none());
    for id in 0..3 {
        let one = for_vcpu(&all, id);
        assert_eq!((leaf(&one, 1).ebx >> 24, leaf(&one, 1).ebx >> 16 & 0xff), (id, 4));
        let cores = find(&one, 0xb, 1).unwrap();
        assert_eq!((cores.eax, cores.ebx, cores.edx), (2, 3, id));
        let amd = *leaf(&for_vcpu(&on_amd, id), LEAF_AMD_TOPOLOGY);
        assert_eq!((amd.eax, amd.ebx, amd.ecx), (id, id, 0));
    }
    let single = guest_cpuid(CpuProfile::Host, &[], &everything(), 1).unwrap();
    assert_eq!(leaf(&single, 1).edx & HTT, 0);
}

#[test]
fn the_vendor_is_read_in_the_order_of_its_registers() {
    let leaf = kvm_cpuid_entry2 {
        ebx: 0x756e_6547,
        edx: 0x4965_6e69,
        ecx: 0x6c65_746e,
        ..Default::default()
    };
    assert_eq!(vendor(&[leaf]), "GenuineIntel");
    assert_eq!(vendor(&[]), "");
}
