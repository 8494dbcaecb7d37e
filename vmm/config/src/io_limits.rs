//! The rate limits with which a VMM starts.

use drover_proto::v1::{IoLimits, SlotLimit};
use serde::{Deserialize, Serialize};

/// The limits of a disk, or of each direction of a NIC.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LimitsConfig {
    /// The device's slot.
    pub slot: u32,
    /// Requests or frames per second; 0: unlimited.
    #[serde(default)]
    pub operations_per_s: u32,
    /// MiB per second; 0: unlimited.
    #[serde(default)]
    pub bandwidth_mib_s: u32,
    /// Seconds of unused allowance that the device may save up.
    #[serde(default)]
    pub burst_s: u32,
}

impl From<SlotLimit> for LimitsConfig {
    fn from(SlotLimit { slot, limits }: SlotLimit) -> Self {
        let limits = limits.unwrap_or_default();
        Self {
            slot,
            operations_per_s: limits.operations_per_s,
            bandwidth_mib_s: limits.bandwidth_mib_s,
            burst_s: limits.burst_s,
        }
    }
}

impl From<LimitsConfig> for SlotLimit {
    fn from(config: LimitsConfig) -> Self {
        Self {
            slot: config.slot,
            limits: Some(IoLimits {
                operations_per_s: config.operations_per_s,
                bandwidth_mib_s: config.bandwidth_mib_s,
                burst_s: config.burst_s,
            }),
        }
    }
}
