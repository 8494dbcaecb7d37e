//! The oldest release whose programs may run beside this one.
//!
//! An older member is reported, but still served. Refusing an agent's registrations or heartbeats would freeze its guests
//! and fail them over, and refusing a controller could end the quorum. Only a host that is new to the cluster is refused.

use drover_proto::v1::HostSpec;
use drover_proto::{ApiError, Code};

/// The major and minor version of the previous release.
const PREVIOUS: (u32, u32) = (0, 3);
/// The feature level that the controllers of that release support.
pub(crate) const PREVIOUS_LEVEL: u32 = 4;

/// The error for `program`, such as "controller c1", which is older than the previous release.
pub(crate) fn too_old(program: &str) -> ApiError {
    let (major, minor) = PREVIOUS;
    let message = format!(
        "{program} is older than release {major}.{minor}.0, the oldest that works with this one; upgrade it to {major}.{minor}.0 first"
    );
    ApiError::new(Code::ProtocolVersion, message)
}

/// Fails if the host's agent is older than the previous release. A version that cannot be parsed passes.
pub(crate) fn check_agent(host: &HostSpec) -> Result<(), ApiError> {
    let mut numbers = host.version.split('.').map(|number| number.parse::<u32>().ok());
    match numbers.next().flatten().zip(numbers.next().flatten()) {
        Some(version) if version < PREVIOUS => {
            Err(too_old(&format!("the agent on {}", host.name)).field("spec.version"))
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_agents_before_the_previous_release_are_too_old() {
        let is_too_old = |version: &str| {
            let host = HostSpec {
                version: version.to_owned(),
                ..HostSpec::default()
            };
            check_agent(&host).is_err()
        };
        assert!(["0.1.0", "0.2.0", "0.2.9+548c743"].into_iter().all(is_too_old));
        let supported = ["0.3.0", "0.10.0", "1.0.0", env!("CARGO_PKG_VERSION"), "", "0.x"];
        assert!(!supported.into_iter().any(is_too_old));
    }
}
