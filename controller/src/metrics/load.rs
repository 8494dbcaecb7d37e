//! The measured load of each VM and host.

use std::fmt;
use std::sync::Arc;
use std::time::Instant;

use drover_proto::v1::{ConnectionTable, Load};
use drover_state::State;
use drover_views::LoadView;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::DescriptorEncoder;

use super::gauges::{Figure, gauges};
use crate::consensus::Consensus;
use crate::leader::memory::LeaderMemory;

const FIGURES: [Figure<Load>; 11] = [
    ("cpu_ratio", "Time for which the CPUs ran, per CPU", |load| {
        per_cpu(load, load.cpu_millicores)
    }),
    (
        "cpu_wait_ratio",
        "Time for which vCPUs waited for a CPU, per CPU",
        |load| per_cpu(load, load.cpu_wait_millicores),
    ),
    ("resident_bytes", "Host memory in use", |load| {
        Some(load.memory_bytes as f64)
    }),
    ("disk_read_bytes_per_second", "Disk reads of guests", |load| {
        Some(load.per_second?.disk_read as f64)
    }),
    ("disk_written_bytes_per_second", "Disk writes of guests", |load| {
        Some(load.per_second?.disk_written as f64)
    }),
    (
        "network_received_bytes_per_second",
        "Network traffic to guests",
        |load| Some(load.per_second?.network_received as f64),
    ),
    (
        "network_sent_bytes_per_second",
        "Network traffic from guests",
        |load| Some(load.per_second?.network_sent as f64),
    ),
    ("disk_requests_per_second", "Disk requests of guests", |load| {
        LoadView::from(*load).disk_requests_per_s
    }),
    (
        "disk_latency_seconds",
        "Mean time of a disk request, without throttling",
        |load| Some(LoadView::from(*load).disk_latency_us? as f64 / 1e6),
    ),
    (
        "disk_throttled_ratio",
        "Time for which limits held disk requests back",
        |load| Some(LoadView::from(*load).disk_throttled_percent? / 100.0),
    ),
    (
        "network_throttled_ratio",
        "Time for which limits held frames back",
        |load| Some(LoadView::from(*load).network_throttled_percent? / 100.0),
    ),
];

fn per_cpu(load: &Load, millicores: u32) -> Option<f64> {
    Some(f64::from(millicores.checked_div(load.cpus)?) / 1e3)
}

/// Encodes the load gauges. `kind` is "host" or "vm".
pub(super) fn encode(encoder: &mut DescriptorEncoder<'_>, kind: &str, loads: &[(&str, Load)]) -> fmt::Result {
    for (figure, help, read) in FIGURES {
        let values = loads
            .iter()
            .filter_map(|(name, load)| Some(([(kind, *name)], read(load)?)));
        gauges(encoder, &format!("{kind}_{figure}"), help, values)?;
    }
    Ok(())
}

/// Encodes the use and size of each host's table of tracked connections.
pub(super) fn encode_connection_tables(
    encoder: &mut DescriptorEncoder<'_>,
    tables: &[(&str, ConnectionTable)],
) -> fmt::Result {
    let series = |read: fn(&ConnectionTable) -> u32| {
        tables
            .iter()
            .map(move |(host, table)| ([("host", *host)], f64::from(read(table))))
    };
    gauges(
        encoder,
        "host_tracked_connections",
        "Entries in the kernel's connection table",
        series(|table| table.entries),
    )?;
    gauges(
        encoder,
        "host_tracked_connections_max",
        "Size of the kernel's connection table",
        series(|table| table.entries_max),
    )
}

/// Collects the load of each VM.
pub(super) struct VmGauges {
    pub(super) consensus: Consensus,
    pub(super) memory: Arc<LeaderMemory>,
}

impl fmt::Debug for VmGauges {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("VmGauges")
    }
}

impl Collector for VmGauges {
    fn encode(&self, mut encoder: DescriptorEncoder) -> fmt::Result {
        if self.consensus.leadership().borrow().is_none() {
            return Ok(());
        }
        let (state, now) = (self.consensus.read(State::clone), Instant::now());
        super::firewall::encode(&mut encoder, &state, &self.memory, now)?;
        let loads = state
            .vms()
            .filter_map(|vm| self.memory.loads.last_minute_of_vm(vm, now));
        encode(&mut encoder, "vm", &loads.collect::<Vec<_>>())
    }
}
