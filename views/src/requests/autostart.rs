//! Older controllers drop the field `autostart` and report success, so whoever sends it checks the feature level first.

use drover_proto::{ApiError, Code};

/// The first feature level with autostart.
const LEVEL: u32 = 3;

/// Refuses autostart in a cluster whose feature level does not have it.
pub fn check_autostart_supported(feature_level: u32) -> Result<(), ApiError> {
    if feature_level >= LEVEL {
        return Ok(());
    }
    let message = format!(
        "autostart needs feature level {LEVEL}, but the cluster has {feature_level}; upgrade all controllers, and if the \
         level is held run `ctl cluster set --feature-level auto`"
    );
    Err(ApiError::new(Code::ProtocolVersion, message).field("autostart"))
}
