//! Rate limits of disks and NICs. A device is subject to its VM's limits and to its own.

use crate::v1::{IoLimits, VmSpec};

impl IoLimits {
    /// Whether any rate is limited.
    pub fn is_limited(&self) -> bool {
        self.operations_per_s != 0 || self.bandwidth_mib_s != 0
    }

    /// The stricter of the VM's and the device's limits; `None` if the device is unlimited.
    pub fn effective(of_vm: Option<Self>, own: Option<Self>) -> Option<Self> {
        let lower = |one: u32, other: u32| {
            [one, other]
                .into_iter()
                .filter(|rate| *rate != 0)
                .min()
                .unwrap_or(0)
        };
        let both = of_vm.into_iter().chain(own).filter(Self::is_limited);
        both.reduce(|of_vm, own| Self {
            operations_per_s: lower(of_vm.operations_per_s, own.operations_per_s),
            bandwidth_mib_s: lower(of_vm.bandwidth_mib_s, own.bandwidth_mib_s),
            burst_s: of_vm.burst_s.min(own.burst_s),
        })
    }
}

impl VmSpec {
    /// The limits of the VM and of its devices that are present, even if empty.
    pub fn io_limits(&self) -> impl Iterator<Item = IoLimits> {
        let of_disks = self.disks.iter().map(|disk| disk.limits);
        let of_devices = of_disks.chain(self.nics.iter().map(|nic| nic.limits));
        of_devices.chain([self.disk_limits, self.nic_limits]).flatten()
    }

    /// Whether any field with limits is present.
    pub fn uses_io_limits(&self) -> bool {
        self.io_limits().next().is_some()
    }
}
