//! Decides whether a host's CPUs are contended, or have capacity for another VM.
//!
//! Demand is the CPU time that was used or waited for. Sources are rated by minimum load and targets by peak load, and
//! the thresholds are far apart, so that a move does not trigger another move.

use std::collections::BTreeMap;

/// Minutes for which CPU contention must last before a VM is moved.
pub const SUSTAINED_MINUTES: usize = 5;
/// CPU wait at which a host is contended, in percent of its CPUs. Some CPUs may be idle if VMs cannot use them.
const CONTENDED_WAIT_PERCENT: u64 = 10;
/// Maximum CPU demand of a target after it receives the VM, in percent of its CPUs.
const TARGET_DEMAND_PERCENT_MAX: u64 = 70;

/// The CPU use of a VM or host during the last [`SUSTAINED_MINUTES`], in thousandths of a CPU.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CpuUse {
    /// Number of CPUs or vCPUs.
    pub cpus: u32,
    /// Lowest CPU demand in the period; 0 if any minute lacks a measurement.
    pub sustained_demand: u64,
    /// Lowest CPU wait in the period; 0 if any minute lacks a measurement.
    pub sustained_wait: u64,
    /// Highest CPU demand in the period.
    pub peak_demand: u64,
}

impl CpuUse {
    pub(super) fn percent(&self, millicores: u64) -> u64 {
        millicores / (10 * u64::from(self.cpus.max(1)))
    }

    pub(super) fn is_contended(&self) -> bool {
        self.percent(self.sustained_wait) >= CONTENDED_WAIT_PERCENT
    }

    pub(super) fn has_room_for(&self, vm: CpuUse) -> bool {
        !self.is_contended() && self.percent(self.peak_demand + vm.peak_demand) <= TARGET_DEMAND_PERCENT_MAX
    }
}

/// CPU measurements of hosts and VMs. Older agents report none.
#[derive(Clone, Debug, Default)]
pub struct CpuUses {
    /// Hosts by name.
    pub hosts: BTreeMap<String, CpuUse>,
    /// VMs by name.
    pub vms: BTreeMap<String, CpuUse>,
}

impl CpuUses {
    pub(super) fn of_vm(&self, vm: &str) -> CpuUse {
        self.vms.get(vm).copied().unwrap_or_default()
    }

    /// Accounts for a migration that the measurements do not show yet.
    pub(super) fn shift(&mut self, vm: &str, from: &str, to: &str) {
        let vm = self.of_vm(vm);
        if let Some(source) = self.hosts.get_mut(from) {
            source.sustained_demand = source.sustained_demand.saturating_sub(vm.sustained_demand);
            source.sustained_wait = source.sustained_wait.saturating_sub(vm.sustained_demand);
        }
        if let Some(target) = self.hosts.get_mut(to) {
            target.peak_demand += vm.peak_demand;
        }
    }
}
