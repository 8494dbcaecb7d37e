//! What this host's CPU and KVM offer to guests, and what a new guest is shown of it.

use drover_proto::cpu::VARIABLE_TSC;
use drover_proto::{ApiError, Code};
use drover_vmm_config::CpuProfile;
use kvm_bindings::{KVM_MAX_CPUID_ENTRIES, Msrs, kvm_cpuid_entry2};
use kvm_ioctls::{Cap, Kvm};

use super::arch_capabilities::{self, ARCH_CAPABILITIES, IBRS_ALL};
use super::{features, msrs, profile, tsc_rate};
use crate::save::msr_entry;

const BHI_CTRL: &str = "bhi_ctrl";

/// What KVM offers here.
#[derive(Clone, Debug, Default)]
pub struct HostCpu {
    /// The CPUID that it supports.
    pub cpuid: Vec<kvm_cpuid_entry2>,
    /// `IA32_ARCH_CAPABILITIES` as it shows it to guests; 0 on CPUs that have none, or if it could not be saved.
    pub arch_capabilities: u64,
    /// Whether only `BHI_CTRL` protects this CPU from branch history injection.
    pub needs_bhi_ctrl: bool,
}

/// What a new guest sees.
#[derive(Debug)]
pub struct GuestCpu {
    /// Its CPUID, see [`super::topology::for_vcpu`].
    pub cpuid: Vec<kvm_cpuid_entry2>,
    /// Its `IA32_ARCH_CAPABILITIES`; `None`: as KVM sets it.
    pub arch_capabilities: Option<u64>,
}

impl HostCpu {
    /// Queries KVM.
    pub fn query(kvm: &Kvm) -> Result<Self, ApiError> {
        let unusable = |error| {
            ApiError::new(
                Code::KvmUnusable,
                format!("cannot read the supported CPUID from KVM: {error}"),
            )
        };
        let cpuid = kvm.get_supported_cpuid(KVM_MAX_CPUID_ENTRIES).map_err(unusable)?;
        let cpuid = cpuid.as_slice().to_vec();
        let arch_capabilities = if kvm.check_extension(Cap::GetMsrFeatures)
            && msrs::msr_indices(kvm)?.contains(&ARCH_CAPABILITIES)
        {
            feature_msr(kvm, ARCH_CAPABILITIES).unwrap_or_default()
        } else {
            0
        };
        Ok(Self {
            cpuid,
            arch_capabilities,
            needs_bhi_ctrl: needs_bhi_ctrl(),
        })
    }

    /// Whether a guest with this CPUID may rely on enhanced IBRS here.
    ///
    /// A Linux guest that sees enhanced IBRS without `BHI_CTRL` clears the branch history by a loop, which does not work on
    /// CPUs that have that control. Without enhanced IBRS it uses retpolines.
    pub fn has_safe_enhanced_ibrs(&self, guest: &[kvm_cpuid_entry2]) -> bool {
        !self.needs_bhi_ctrl || features::has(guest, BHI_CTRL)
    }

    /// The names of the [optional features](features) that this host has. One that needs `BHI_CTRL` offers enhanced IBRS
    /// under that name, so guests of a cluster with both kinds of CPUs see neither.
    pub fn optional_features(&self) -> Vec<&'static str> {
        let mut names = features::optional(&self.cpuid);
        names.extend(arch_capabilities::offered(self.arch_capabilities));
        names.retain(|name| !(self.needs_bhi_ctrl && *name == IBRS_ALL.1));
        names
    }

    /// The CPU of a guest with `vcpus` vCPUs. `optional`: the names of the optional features that it may see.
    pub fn for_guest(
        &self,
        profile: CpuProfile,
        optional: &[String],
        vcpus: u32,
    ) -> Result<GuestCpu, ApiError> {
        let mut cpuid = profile::guest_cpuid(profile, optional, &self.cpuid, vcpus)?;
        if optional.iter().any(|name| name == VARIABLE_TSC) {
            tsc_rate::make_variable(&mut cpuid);
        }
        if profile == CpuProfile::Host {
            return Ok(GuestCpu {
                cpuid,
                arch_capabilities: None,
            });
        }
        // With enhanced IBRS a guest writes SPEC_CTRL, which faults if its CPUID does not show that.
        let with_ibrs = features::has(&cpuid, "spec_ctrl")
            && self.has_safe_enhanced_ibrs(&cpuid)
            && (self.needs_bhi_ctrl || optional.iter().any(|name| name == IBRS_ALL.1));
        let arch_capabilities = arch_capabilities::for_guest(optional, self.arch_capabilities, with_ibrs);
        if arch_capabilities.is_some() {
            profile::show_arch_capabilities(&mut cpuid);
        }
        Ok(GuestCpu {
            cpuid,
            arch_capabilities,
        })
    }
}

/// Whether the CPU has `BHI_CTRL`: leaf 7, subleaf 2, EDX. Asks the CPU itself, because KVM lists that subleaf only since
/// Linux 6.8.
#[allow(
    unsafe_code,
    unused_unsafe,
    reason = "the oldest supported compiler takes the instruction for unsafe, newer ones do not"
)]
fn needs_bhi_ctrl() -> bool {
    const BIT: u32 = 1 << 4;
    // SAFETY: every x86-64 CPU has the instruction, and it changes nothing.
    let leaf = unsafe { std::arch::x86_64::__cpuid_count(7, 2) };
    leaf.edx & BIT != 0
}

/// The value of an MSR-based feature.
pub(super) fn feature_msr(kvm: &Kvm, index: u32) -> Option<u64> {
    let mut msrs = Msrs::from_entries(&[msr_entry(index, 0)]).ok()?;
    let read = kvm.get_msrs(&mut msrs).ok()?;
    msrs.as_slice()[..read].first().map(|msr| msr.data)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cpu::profile::tests::{everything_of, owned, remove};

    /// Bits of the register (Intel, "CPUID Enumeration and Architectural MSRs").
    const RDCL_NO: u64 = 1;
    const ENHANCED_IBRS: u64 = 1 << 1;
    const RSBA: u64 = 1 << 2;
    const MDS_NO: u64 = 1 << 5;
    const IMMUNE: u64 = RDCL_NO | MDS_NO;

    fn sapphire_rapids() -> HostCpu {
        HostCpu {
            cpuid: everything_of("GenuineIntel"),
            arch_capabilities: IMMUNE | ENHANCED_IBRS,
            needs_bhi_ctrl: true,
        }
    }

    /// Under a kernel before 6.8, whose KVM does not list the control.
    fn on_old_kernel() -> HostCpu {
        HostCpu {
            cpuid: remove(everything_of("GenuineIntel"), BHI_CTRL),
            ..sapphire_rapids()
        }
    }

    fn ice_lake() -> HostCpu {
        HostCpu {
            needs_bhi_ctrl: false,
            ..on_old_kernel()
        }
    }

    fn told(host: &HostCpu, names: &[&str]) -> Option<u64> {
        let guest = host.for_guest(CpuProfile::Baseline, &owned(names), 1).unwrap();
        assert_eq!(
            profile::shows_arch_capabilities(&guest.cpuid),
            guest.arch_capabilities.is_some()
        );
        let known = IMMUNE | ENHANCED_IBRS | RSBA;
        guest.arch_capabilities.map(|register| register & known)
    }

    #[test]
    fn guests_see_their_immunities_in_every_cluster_and_enhanced_ibrs_where_it_protects_them() {
        let with_ibrs = IMMUNE | ENHANCED_IBRS | RSBA;
        for (hosts, register) in [
            (vec![ice_lake()], with_ibrs),
            (vec![sapphire_rapids()], with_ibrs),
            (vec![on_old_kernel()], IMMUNE),
            (vec![ice_lake(), sapphire_rapids()], IMMUNE),
            (vec![on_old_kernel(), sapphire_rapids()], IMMUNE),
        ] {
            let mut common = hosts[0].optional_features();
            common.retain(|name| hosts.iter().all(|host| host.optional_features().contains(name)));
            for host in &hosts {
                assert_eq!(told(host, &common), Some(register), "{common:?}");
            }
        }
    }

    #[test]
    fn a_guest_is_told_only_what_is_named_and_what_it_can_use() {
        let host = ice_lake();
        assert_eq!(told(&host, &[]), None);
        // With enhanced IBRS it would write SPEC_CTRL.
        assert_eq!(told(&host, &["ibrs_all", "mds_no"]), Some(MDS_NO));
        let guest = host.for_guest(CpuProfile::Host, &[], 1).unwrap();
        assert!(guest.arch_capabilities.is_none(), "it has KVM's value");
    }
}
