//! The measured load of VMs and hosts.

use drover_proto::v1;
use serde::Serialize;
use utoipa::ToSchema;

/// Average load of a VM or host. A host's CPU wait, disk and network figures are those of its VMs together.
#[derive(Clone, Debug, PartialEq, Serialize, ToSchema)]
pub struct LoadView {
    /// Number of vCPUs of the VM, or CPUs of the host.
    pub cpus: u32,
    /// CPU use, in percent of `cpus`.
    pub cpu_percent: f64,
    /// Time for which vCPUs were ready to run but had no CPU, in percent of `cpus`. Can exceed 100 for a host.
    pub cpu_wait_percent: f64,
    /// Host memory in use, in bytes.
    pub memory_bytes: u64,
    /// Disk reads, in bytes per second; null if the VMM is too old to count them.
    pub disk_read_bytes_per_s: Option<u64>,
    /// Disk writes, in bytes per second; null if the VMM is too old to count them.
    pub disk_written_bytes_per_s: Option<u64>,
    /// Received network traffic, in bytes per second; null if the VMM is too old to count it.
    pub network_received_bytes_per_s: Option<u64>,
    /// Sent network traffic, in bytes per second; null if the VMM is too old to count it.
    pub network_sent_bytes_per_s: Option<u64>,
    /// Disk requests per second; null if the VMM is too old to count them.
    pub disk_requests_per_s: Option<f64>,
    /// Mean time of a disk request without throttling, in microseconds; null if no request was counted.
    pub disk_latency_us: Option<u64>,
    /// Time for which limits held disk requests back, in percent; null if the VMM is too old. Can exceed 100.
    pub disk_throttled_percent: Option<f64>,
    /// Time for which limits held frames back, in percent; null if the VMM is too old. Can exceed 100.
    pub network_throttled_percent: Option<f64>,
}

impl From<v1::Load> for LoadView {
    fn from(load: v1::Load) -> Self {
        let percent = |millicores: u32| f64::from(millicores / load.cpus.max(1)) / 10.0;
        let io = load.io_per_hour;
        let tenths_per_s =
            |per_hour: u64| f64::from(u32::try_from(per_hour.saturating_add(180) / 360).unwrap_or(u32::MAX));
        let percent_of_hour = |ns: u64| tenths_per_s(ns / 10_000_000) / 10.0;
        Self {
            cpus: load.cpus,
            cpu_percent: percent(load.cpu_millicores),
            cpu_wait_percent: percent(load.cpu_wait_millicores),
            memory_bytes: load.memory_bytes,
            disk_read_bytes_per_s: load.per_second.map(|traffic| traffic.disk_read),
            disk_written_bytes_per_s: load.per_second.map(|traffic| traffic.disk_written),
            network_received_bytes_per_s: load.per_second.map(|traffic| traffic.network_received),
            network_sent_bytes_per_s: load.per_second.map(|traffic| traffic.network_sent),
            disk_requests_per_s: io.map(|io| tenths_per_s(io.disk_requests) / 10.0),
            disk_latency_us: io
                .and_then(|io| io.disk_latency_ns.checked_div(io.disk_requests))
                .map(|ns| ns.saturating_add(500) / 1_000),
            disk_throttled_percent: io.map(|io| percent_of_hour(io.disk_throttled_ns)),
            network_throttled_percent: io.map(|io| percent_of_hour(io.network_throttled_ns)),
        }
    }
}

/// The current load of a VM.
#[derive(Clone, Debug, PartialEq, Serialize, ToSchema)]
pub struct VmLoadView {
    /// Name of the VM.
    pub name: String,
    /// Name of the VM's host.
    pub host: String,
    /// Newest report.
    pub load: LoadView,
}

impl From<v1::CurrentLoad> for VmLoadView {
    fn from(vm: v1::CurrentLoad) -> Self {
        Self {
            name: vm.name,
            host: vm.host,
            load: vm.load.unwrap_or_default().into(),
        }
    }
}

/// The current load of a host.
#[derive(Clone, Debug, PartialEq, Serialize, ToSchema)]
pub struct HostLoadView {
    /// Name of the host.
    pub name: String,
    /// Newest report.
    pub load: LoadView,
}

impl From<v1::CurrentLoad> for HostLoadView {
    fn from(host: v1::CurrentLoad) -> Self {
        Self {
            name: host.name,
            load: host.load.unwrap_or_default().into(),
        }
    }
}

/// The load of a VM or host during the last hour.
#[derive(Clone, Debug, PartialEq, Serialize, ToSchema)]
pub struct LoadHistoryView {
    /// Newest report; null if there is no recent one.
    pub current: Option<LoadView>,
    /// Minutes in which the current leader received a report, oldest first.
    pub minutes: Vec<LoadMinuteView>,
}

/// The load during one minute.
#[derive(Clone, Debug, PartialEq, Serialize, ToSchema)]
pub struct LoadMinuteView {
    /// Start of the minute, in Unix milliseconds.
    pub time_ms: u64,
    /// Average of the minute's reports.
    pub load: LoadView,
}

impl From<v1::LoadHistory> for LoadHistoryView {
    fn from(history: v1::LoadHistory) -> Self {
        let minutes = history.minutes.into_iter().map(|minute| LoadMinuteView {
            time_ms: minute.time_ms,
            load: minute.load.unwrap_or_default().into(),
        });
        Self {
            current: history.current.map(LoadView::from),
            minutes: minutes.collect(),
        }
    }
}
