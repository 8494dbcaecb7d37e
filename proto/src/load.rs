//! Helpers for the messages about measured load.

use std::time::Duration;

use crate::v1::{IoTimes, Traffic};

/// Longest time between two load reports of an agent.
pub const REPORT_INTERVAL_MAX: Duration = Duration::from_secs(10);

impl From<Traffic> for [u64; 4] {
    fn from(traffic: Traffic) -> Self {
        [
            traffic.disk_read,
            traffic.disk_written,
            traffic.network_received,
            traffic.network_sent,
        ]
    }
}

impl From<[u64; 4]> for Traffic {
    fn from([disk_read, disk_written, network_received, network_sent]: [u64; 4]) -> Self {
        Self {
            disk_read,
            disk_written,
            network_received,
            network_sent,
        }
    }
}

impl From<IoTimes> for [u64; 4] {
    fn from(times: IoTimes) -> Self {
        [
            times.disk_requests,
            times.disk_latency_ns,
            times.disk_throttled_ns,
            times.network_throttled_ns,
        ]
    }
}

impl From<[u64; 4]> for IoTimes {
    fn from(
        [
            disk_requests,
            disk_latency_ns,
            disk_throttled_ns,
            network_throttled_ns,
        ]: [u64; 4],
    ) -> Self {
        Self {
            disk_requests,
            disk_latency_ns,
            disk_throttled_ns,
            network_throttled_ns,
        }
    }
}
