//! Recognizes programs from before the previous release, which this agent does not support.
//!
//! The agent names the remedy, and requests no new work from such a program. It keeps renewing the leases of all guests.

use drover_proto::v1::RegisterHostResponse;
use drover_proto::{ApiError, Code};

/// The major and minor version of the previous release.
const PREVIOUS_VERSION: (u32, u32) = (0, 3);
/// The feature level of the previous release.
const PREVIOUS_LEVEL: u32 = 4;

/// Fails with `protocol_version` if `version`, such as "0.2.0+f381987", is too old. An unknown format passes.
pub(crate) fn check_version(program: &str, version: &str, remedy: &str) -> Result<(), ApiError> {
    let mut numbers = version.split('.').map(|number| number.parse::<u32>().ok());
    let found = numbers.next().flatten().zip(numbers.next().flatten());
    if found.is_none_or(|found| found >= PREVIOUS_VERSION) {
        return Ok(());
    }
    let (major, minor) = PREVIOUS_VERSION;
    let message = format!(
        "{program} is too old: it has version {version}, expected {major}.{minor}.0 or newer; {remedy}"
    );
    Err(ApiError::new(Code::ProtocolVersion, message))
}

/// Fails with `protocol_version` if the controllers that gave this answer are too old.
pub(crate) fn check_controllers(answer: &RegisterHostResponse) -> Result<(), ApiError> {
    let (level, (major, minor)) = (answer.feature_level, PREVIOUS_VERSION);
    if level.max(answer.supported_feature_level) >= PREVIOUS_LEVEL {
        return Ok(());
    }
    let message = format!(
        "the controllers are too old: they have feature level {level}, expected {PREVIOUS_LEVEL} or higher; upgrade them to \
         {major}.{minor}.0 first, and end any hold of the feature level. Guests keep running"
    );
    Err(ApiError::new(Code::ProtocolVersion, message))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_versions_before_the_previous_release_are_too_old() {
        let is_too_old = |version| check_version("the VMM", version, "restart it").is_err();
        for version in ["0.1.0", "0.2.0+f381987", "0.2.0+f381987/0aff"] {
            assert!(is_too_old(version), "{version}");
        }
        for version in ["0.3.0+bd33f0e", "0.10.0", "1.0.0", "", env!("CARGO_PKG_VERSION")] {
            assert!(!is_too_old(version), "{version}");
        }
    }

    #[test]
    fn current_controllers_are_supported_at_any_feature_level() {
        for (feature_level, supported_feature_level, is_supported) in
            [(3, 0, false), (4, 0, true), (0, 5, true)]
        {
            let answer = RegisterHostResponse {
                feature_level,
                supported_feature_level,
                ..RegisterHostResponse::default()
            };
            assert_eq!(check_controllers(&answer).is_ok(), is_supported, "{answer:?}");
        }
    }
}
