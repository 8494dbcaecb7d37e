//! The rules for the number of a VM's vCPUs.
//!
//! A guest boots with slots for `max_vcpus`, which therefore changes only while the VM is stopped. Up to that limit,
//! `vcpus` can rise during a run: the agent hot-plugs vCPUs to match the specification. A VMM that receives or restores
//! a guest takes the count from the saved state, so a pending hot-plug continues there.
//!
//! Hosts' capacity and teams' quotas count `vcpus`, not the maximum.

use drover_proto::ApiError;
use drover_proto::v1::{Host, VmSpec};
use drover_proto::vcpus::VCPUS_MAX_OLDER;

use crate::fields::{check_range, invalid};
use crate::levels::LARGE_VMS;
use crate::limits::{MODEL_GUESTS, VCPUS_MAX};
use crate::vms::boot::check_support;

pub(crate) fn check_count(level: u32, field: &str, vcpus: u32) -> Result<(), ApiError> {
    let most = if level >= LARGE_VMS {
        VCPUS_MAX
    } else {
        VCPUS_MAX_OLDER
    };
    check_range(field, vcpus, 1..=most)
}

/// Validates `max_vcpus`. `field` is its name in the request.
pub(crate) fn check_maximum(field: &str, spec: &VmSpec) -> Result<(), ApiError> {
    let (vcpus, maximum) = (spec.vcpus, spec.max_vcpus);
    if maximum == 0 || (vcpus..=VCPUS_MAX).contains(&maximum) {
        return Ok(());
    }
    let message = format!(
        "{field} must be between {vcpus}, the number of vCPUs, and {VCPUS_MAX}, got {maximum}; change it with `--max-vcpus`"
    );
    Err(invalid(field, message))
}

/// Explains why a running VM with the specification `now` cannot change to `vcpus`. Appended to the error message.
pub(crate) fn why_not_while_running(now: &VmSpec, vcpus: u32) -> String {
    match now.max_vcpus {
        _ if vcpus < now.vcpus => "vCPUs cannot be removed from a running VM".to_owned(),
        0 => "only a VM that was started with `--max-vcpus` gets more while it runs".to_owned(),
        maximum => format!("it was started with a maximum of {maximum} (`--max-vcpus`)"),
    }
}

/// Whether the host's VMM and agent support the VM's vCPUs. Error messages omit the host's name.
pub(crate) fn check_host(spec: &VmSpec, host: &Host) -> Result<(), ApiError> {
    let Some(host) = host.spec.as_ref().filter(|_| spec.uses_vcpu_options()) else {
        return Ok(());
    };
    let what = match spec.max_vcpus {
        0 => format!("a VM with more than {VCPUS_MAX_OLDER} vCPUs"),
        _ => "a VM with a maximum of vCPUs".to_owned(),
    };
    check_support(host, (&what, "needs"), MODEL_GUESTS, host.supports_guest_options)
}
