//! Helpers of the benchmarks that run many VMs on a cluster.

use std::time::Duration;

/// The name of VM number `number`. No name is a prefix of another, because processes are found by their folder's name.
pub fn vm_name(number: usize) -> String {
    format!("vm{:02}", number + 1)
}

/// An error of the API as an error of the benchmark.
pub fn to_error(error: drover_proto::ApiError) -> anyhow::Error {
    anyhow::anyhow!("{error}")
}

/// Whole milliseconds.
pub fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
