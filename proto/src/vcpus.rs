//! The number of a VM's vCPUs, which controllers, agents, VMMs and `ctl` must agree on.

use crate::v1::VmSpec;

/// Maximum vCPUs of a VM. Their APIC IDs fit into 8 bits, so guests need no interrupt remapping.
pub const VCPUS_MAX: u32 = 128;
/// Maximum vCPUs of a VM below feature level 3 or device model 12.
pub const VCPUS_MAX_OLDER: u32 = 32;

impl VmSpec {
    /// The number of vCPUs that the guest can have during a run.
    pub fn possible_vcpus(&self) -> u32 {
        self.vcpus.max(self.max_vcpus)
    }

    /// Whether the VM has a maximum of vCPUs, or more vCPUs than earlier releases support.
    pub fn uses_vcpu_options(&self) -> bool {
        self.max_vcpus != 0 || self.vcpus > VCPUS_MAX_OLDER
    }

    /// Whether this VM's vCPU count can be raised to `vcpus` while it runs.
    pub fn can_add_vcpus_up_to(&self, vcpus: u32) -> bool {
        self.vcpus < vcpus && vcpus <= self.max_vcpus
    }
}
