//! Determines which reports the controllers accept at the cluster's feature level.

use std::sync::atomic::{AtomicU32, Ordering};

use crate::context::Context;

/// The feature level from which controllers accept reports of hung VMMs (`drover_state::levels::UNRESPONSIVE_VMMS`).
const UNRESPONSIVE_VMMS_LEVEL: u32 = 3;
/// The feature level from which controllers know panics and hangs of guests (`drover_state::levels::GUEST_CRASHES`).
const GUEST_CRASHES_LEVEL: u32 = 3;
/// The feature level from which the log records that the source of a post-copy has ended.
const ENDED_SOURCES_LEVEL: u32 = 3;

/// Whether all controllers know the reports and the error code for hung VMMs.
pub(super) fn knows_hung_vmms(context: &Context) -> bool {
    has_reached(&context.registered_level, UNRESPONSIVE_VMMS_LEVEL)
}

/// Whether all controllers know the reports and the error codes for panics and hangs of guests.
pub(crate) fn knows_guest_crashes(context: &Context) -> bool {
    has_reached(&context.registered_level, GUEST_CRASHES_LEVEL)
}

/// Whether the controllers accept the report that the source of a post-copy has ended.
pub(crate) fn knows_ended_sources(context: &Context) -> bool {
    has_reached(&context.registered_level, ENDED_SOURCES_LEVEL)
}

fn has_reached(registered_level: &AtomicU32, level: u32) -> bool {
    // The registered level is `u32::MAX` before the registration.
    (level..u32::MAX).contains(&registered_level.load(Ordering::Relaxed))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn feature_level_checks_fail_before_registration() {
        let reached = [2, 3, 4, u32::MAX].map(|registered| has_reached(&registered.into(), 3));
        assert_eq!(reached, [false, true, true, false]);
    }
}
