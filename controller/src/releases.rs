//! Recognizes members from before the previous release.
//!
//! An older member is reported, but still served. Refusing an agent's registrations or heartbeats would freeze its guests
//! and fail them over, and refusing a controller could end the quorum. Only a host that is new to the cluster is refused.

use drover_proto::v1::HostSpec;
use drover_proto::version::{PREVIOUS, is_too_old};
use drover_proto::{ApiError, Code};

/// The error for `program`, such as "controller c1", which is older than the previous release.
pub(crate) fn too_old(program: &str) -> ApiError {
    let message = format!(
        "{program} is older than release {PREVIOUS}, the oldest that works with this one; upgrade it to {PREVIOUS} first"
    );
    ApiError::new(Code::ProtocolVersion, message)
}

/// Fails if the host's agent is older than the previous release.
pub(crate) fn check_agent(host: &HostSpec) -> Result<(), ApiError> {
    match is_too_old(&host.version) {
        true => Err(too_old(&format!("the agent on {}", host.name)).field("spec.version")),
        false => Ok(()),
    }
}

/// Fails if the host's installed VMM is older than the previous release.
pub(crate) fn check_vmm(host: &HostSpec) -> Result<(), ApiError> {
    match host.vmm.as_ref().is_some_and(|build| is_too_old(&build.version)) {
        true => Err(too_old(&format!("the installed VMM on {}", host.name))),
        false => Ok(()),
    }
}
