//! Rate limits of disks and NICs.
//!
//! A team cannot bypass the VM-wide limits: they apply to every device, even a reattached one, and restores and clones
//! inherit the VM's current limits. Per-device limits can only be stricter, so they need no protection.

use std::ops::RangeInclusive;

use drover_proto::ApiError;
use drover_proto::v1::{IoLimits, IoLimitsChange, VmSpec};

use crate::fields::invalid;

/// Allowed limits of operations per second. At lower rates, a full queue would cause timeouts in guests.
const OPERATIONS_PER_S: RangeInclusive<u32> = 10..=10_000_000;
const BANDWIDTH_MIB_S: RangeInclusive<u32> = 1..=1 << 20;
const BURST_S: RangeInclusive<u32> = 1..=3_600;

/// Applies `change` to the limits `now`, and validates the result. Field names in errors start with `parent`.
pub(crate) fn changed(
    parent: &str,
    now: Option<IoLimits>,
    change: &IoLimitsChange,
) -> Result<IoLimits, ApiError> {
    let value = |name: &str, asked: Option<u64>, now: u32, range: RangeInclusive<u32>| {
        let value = asked.unwrap_or(now.into());
        let valid = u32::try_from(value)
            .ok()
            .filter(|value| *value == 0 || range.contains(value));
        valid.ok_or_else(|| {
            let (field, (min, max)) = (format!("{parent}.{name}"), range.into_inner());
            invalid(
                &field,
                format!("{field} is {value}; it must be {min} to {max}, or 0 for none"),
            )
        })
    };
    let now = now.unwrap_or_default();
    let limits = IoLimits {
        operations_per_s: value(
            "operations_per_s",
            change.operations_per_s,
            now.operations_per_s,
            OPERATIONS_PER_S,
        )?,
        bandwidth_mib_s: value(
            "bandwidth_mib_s",
            change.bandwidth_mib_s,
            now.bandwidth_mib_s,
            BANDWIDTH_MIB_S,
        )?,
        burst_s: value("burst_s", change.burst_s, now.burst_s, BURST_S)?,
    };
    match change.burst_s() {
        _ if limits.is_limited() => Ok(limits),
        0 => Ok(IoLimits::default()),
        burst_s => {
            let field = format!("{parent}.burst_s");
            let message = format!(
                "{field} is {burst_s}, but no rate is limited beside it; give the same VM or device a limit of operations or bandwidth too"
            );
            Err(invalid(&field, message))
        }
    }
}

pub(crate) fn check(spec: &VmSpec) -> Result<(), ApiError> {
    spec.io_limits()
        .try_for_each(|limits| changed("limits", Some(limits), &IoLimitsChange::default()).map(drop))
}

/// Copies the current I/O limits from `now` into `saved`. Devices that the VM no longer has keep their saved limits.
pub(crate) fn with_limits_of(now: &VmSpec, mut saved: VmSpec) -> VmSpec {
    (saved.disk_limits, saved.nic_limits) = (now.disk_limits, now.nic_limits);
    for disk in &mut saved.disks {
        let same = now.disks.iter().find(|now| now.volume == disk.volume);
        disk.limits = same.map_or(disk.limits, |now| now.limits);
    }
    for nic in &mut saved.nics {
        let same = now.nics.iter().find(|now| now.mac == nic.mac);
        nic.limits = same.map_or(nic.limits, |now| now.limits);
    }
    saved
}
