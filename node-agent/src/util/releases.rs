//! Recognizes programs from before the previous release, which this agent does not support.
//!
//! The agent names the remedy, and requests no new work from such a program. It keeps renewing the leases of all guests.

use drover_proto::v1::RegisterHostResponse;
use drover_proto::version::{PREVIOUS, PREVIOUS_LEVEL, is_too_old};
use drover_proto::{ApiError, Code};

/// Fails with `protocol_version` if `version`, such as "0.2.0+f381987", is too old. An unknown format passes.
pub(crate) fn check_version(program: &str, version: &str, remedy: &str) -> Result<(), ApiError> {
    if !is_too_old(version) {
        return Ok(());
    }
    let message =
        format!("{program} is too old: it has version {version}, expected {PREVIOUS} or newer; {remedy}");
    Err(ApiError::new(Code::ProtocolVersion, message))
}

/// Fails with `protocol_version` if the controllers that gave this answer are too old.
pub(crate) fn check_controllers(answer: &RegisterHostResponse) -> Result<(), ApiError> {
    let level = answer.feature_level;
    if level.max(answer.supported_feature_level) >= PREVIOUS_LEVEL {
        return Ok(());
    }
    let message = format!(
        "the controllers are too old: they have feature level {level}, expected {PREVIOUS_LEVEL} or higher; upgrade them to \
         {PREVIOUS} first, and end any hold of the feature level. Guests keep running"
    );
    Err(ApiError::new(Code::ProtocolVersion, message))
}

#[cfg(test)]
mod tests {
    use super::*;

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
