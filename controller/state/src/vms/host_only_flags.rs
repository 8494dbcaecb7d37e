//! Flags of `/proc/cpuinfo` that no guest depends on, even with the CPU profile `host`.
//!
//! These flags vary with the host's kernel version, command line and firmware settings. Unlisted flags are required of
//! a target, so an omission may reject a suitable host, but never accepts an unsuitable one.
//!
//! The names are those of Linux's `arch/x86/include/asm/cpufeatures.h`.

/// Synthetic flags that describe the kernel and its mitigations. They are not CPUID bits.
#[rustfmt::skip]
const KERNEL_NOTES: &[&str] = &[
    "amd_dcm", "cpuid", "cpuid_fault", "extd_apicid", "ibpb_exit_to_user", "invpcid_single", "nonstop_tsc_s3", "nopl",
    "pti", "rep_good", "split_lock_detect", "tsc_known_freq", "tsc_reliable", "up", "user_shstk", "vmmcall", "xtopology",
];

/// Details of VMX and SVM, which only the host's KVM uses.
#[rustfmt::skip]
const VIRTUALIZATION: &[&str] = &[
    "avic", "decodeassists", "ept", "ept_ad", "flexpriority", "flushbyasid", "lbrv", "npt", "nrip_save", "pausefilter",
    "pfthreshold", "svm_lock", "tpr_shadow", "v_spec_ctrl", "v_vmsave_vmload", "vgif", "vmcb_clean", "vnmi", "vpid",
    "x2avic",
];

/// Management of power, temperature, caches and the platform, which KVM does not offer to guests.
#[rustfmt::skip]
const PLATFORM: &[&str] = &[
    "acc_power", "acpi", "amd_ppin", "aperfmperf", "art", "cat_l2", "cat_l3", "cdp_l2", "cdp_l3", "cpb", "cppc", "cqm",
    "cqm_llc", "cqm_mbm_local", "cqm_mbm_total", "cqm_occup_llc", "dca", "dtherm", "epb", "est", "hfi", "hw_pstate", "hwp",
    "hwp_act_window", "hwp_epp", "hwp_notify", "hwp_pkg_req", "ida", "intel_ppin", "mba", "monitor", "pbe", "pconfig", "pln",
    "proc_feedback", "pts", "rapl", "rdt_a", "smx", "tdx_host_platform", "tm", "tm2", "tme",
];

/// Whether a guest can continue on a host without this flag. `apply` depends on the answer, so a change of the lists
/// needs a feature level.
pub(crate) fn is_host_only(flag: &str) -> bool {
    [KERNEL_NOTES, VIRTUALIZATION, PLATFORM]
        .iter()
        .any(|flags| flags.contains(&flag))
}
