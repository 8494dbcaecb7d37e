//! Per-host metrics: registered capacity and resources assigned to VMs.

use drover_proto::v1::HostCapacity;
use drover_state::Usage;

const MIB: u64 = 1 << 20;

/// Name, help text, and how to read the value.
type Figure = (&'static str, &'static str, fn(&HostCapacity, &Usage) -> u64);

pub(super) const FIGURES: [Figure; 5] = [
    ("host_vms", "VMs on a host", |_, used| used.vms.into()),
    ("host_vcpus", "vCPUs that a host offers", |capacity, _| {
        capacity.cpus.into()
    }),
    ("host_used_vcpus", "vCPUs of the VMs on a host", |_, used| {
        used.vcpus.into()
    }),
    (
        "host_memory_bytes",
        "Memory that a host offers to guests",
        |capacity, _| capacity.memory_mib.saturating_mul(MIB),
    ),
    (
        "host_used_memory_bytes",
        "Memory of the VMs on a host",
        |_, used| used.memory_mib.saturating_mul(MIB),
    ),
];
