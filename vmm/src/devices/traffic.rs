//! Counts the bytes that the guest transfers, whatever backs its disks and NICs.
//!
//! The counters belong to the process, so they outlive unplugged devices. They do not migrate.

use std::sync::atomic::{AtomicU64, Ordering};

use drover_proto::v1::{IoTimes, Traffic};

pub(super) static DISK_READ: Counter = Counter(AtomicU64::new(0));
pub(super) static DISK_WRITTEN: Counter = Counter(AtomicU64::new(0));
pub(super) static NETWORK_RECEIVED: Counter = Counter(AtomicU64::new(0));
pub(super) static NETWORK_SENT: Counter = Counter(AtomicU64::new(0));
pub(super) static DISK_REQUESTS: Counter = Counter(AtomicU64::new(0));
pub(super) static DISK_LATENCY_NS: Counter = Counter(AtomicU64::new(0));
pub(super) static DISK_THROTTLED_NS: Counter = Counter(AtomicU64::new(0));
pub(super) static NETWORK_THROTTLED_NS: Counter = Counter(AtomicU64::new(0));

/// Each has its own cache line, because different threads write them.
#[repr(align(64))]
pub(super) struct Counter(AtomicU64);

impl Counter {
    pub(super) fn add(&self, bytes: u64) {
        self.0.fetch_add(bytes, Ordering::Relaxed);
    }
}

/// The bytes since this process started.
pub fn totals() -> Traffic {
    [&DISK_READ, &DISK_WRITTEN, &NETWORK_RECEIVED, &NETWORK_SENT]
        .map(|counter| counter.0.load(Ordering::Relaxed))
        .into()
}

/// The requests and waiting times since this process started.
pub fn times() -> IoTimes {
    [
        &DISK_REQUESTS,
        &DISK_LATENCY_NS,
        &DISK_THROTTLED_NS,
        &NETWORK_THROTTLED_NS,
    ]
    .map(|counter| counter.0.load(Ordering::Relaxed))
    .into()
}
