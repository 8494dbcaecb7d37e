//! The feature levels of fields, generated from their option `since`.
//!
//! An older controller drops an unknown field from a request, and stops at a log entry that has one. Therefore a user's
//! request with a field above the cluster's level is refused, and an agent's report is stripped of it.

use crate::v1::Volume;
use crate::vcpus::{VCPUS_MAX, VCPUS_MAX_OLDER};
use crate::{ApiError, Code};

/// A field or enum value that was added to its message at a later feature level.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Since {
    /// The field's name for users. If only some values are newer, a space and those values follow.
    pub name: &'static str,
    /// The feature level that introduced the field or value.
    pub level: u32,
    /// Whether an older controller may ignore the field or value.
    pub is_hint: bool,
}

impl Since {
    /// A field or value that no controller may ignore.
    pub const fn new(name: &'static str, level: u32) -> Self {
        Self {
            name,
            level,
            is_hint: false,
        }
    }

    /// Refuses the field with `protocol_version` in a cluster of a lower feature level.
    pub fn check(self, feature_level: u32) -> Result<(), ApiError> {
        let Self { name, level, .. } = self;
        if feature_level >= level {
            return Ok(());
        }
        let message = format!(
            "{name} needs feature level {level}, but the cluster has {feature_level}; upgrade all controllers, and if the \
             level is held run `ctl cluster set --feature-level auto`"
        );
        Err(ApiError::new(Code::ProtocolVersion, message).field(name.split(' ').next().unwrap_or(name)))
    }
}

/// A request, a command, or a part of one.
pub trait Leveled {
    /// Calls `visit` for each newer field that is set, at any depth.
    fn visit_levels(&self, visit: &mut dyn FnMut(Since));
    /// Clears the fields above `level`, at any depth.
    fn strip_to(&mut self, level: u32);
}

/// The highest level of the fields that are set, including hints; 0 if none has a level.
pub fn level_of_fields(message: &dyn Leveled) -> u32 {
    let mut level = 0;
    message.visit_levels(&mut |field| level = level.max(field.level));
    level
}

/// The newest field of a request that a controller must not ignore.
pub fn required_by(request: &dyn Leveled) -> Option<Since> {
    let mut newest: Option<Since> = None;
    request.visit_levels(&mut |field| {
        if !field.is_hint && newest.is_none_or(|newest| newest.level < field.level) {
            newest = Some(field);
        }
    });
    newest
}

/// The level required by a valid vCPU count that earlier releases reject.
pub fn of_vcpus(vcpus: u32) -> Option<Since> {
    let is_large = (VCPUS_MAX_OLDER + 1..=VCPUS_MAX).contains(&vcpus);
    is_large.then_some(Since::new("vcpus above 32", 3))
}

/// The level required by a new volume with `kept_for`. Level 2 knows that field, but ignores it in requests.
pub fn of_new_volume(volume: Option<&Volume>) -> Option<Since> {
    (!volume?.kept_for.is_empty()).then_some(Since::new("team", 3))
}

#[allow(unused_variables, irrefutable_let_patterns, clippy::all, clippy::pedantic)]
mod generated {
    use super::{Leveled, Since};
    use crate::v1;

    fn is_set<T: Default + PartialEq>(field: &T) -> bool {
        *field != T::default()
    }

    include!(concat!(env!("OUT_DIR"), "/levels.rs"));
}
