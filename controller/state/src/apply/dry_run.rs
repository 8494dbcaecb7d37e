//! Applies a command to a copy of the state.

use drover_proto::v1::{AuditRecord, Command, CommandResponse};

use super::{Effect, apply};
use crate::state::State;
use crate::state::view_cache::ViewCache;

/// The outcome that a command would have.
pub struct Trial {
    /// The state after the command.
    pub state: State,
    /// The command's response, which may be a refusal.
    pub response: CommandResponse,
    /// The record that the audit log would get.
    pub audit: Option<AuditRecord>,
}

/// Finds out what [`apply`] would do with the command, and leaves `state` as it is.
pub fn dry_run(state: &State, command: &Command) -> Trial {
    let mut state = State {
        // Copies share their caches, which must never be filled from a state that does not come about.
        views: ViewCache::default(),
        ..state.clone()
    };
    let (response, effects) = apply(&mut state, command);
    let audit = effects.into_iter().find_map(|effect| match effect {
        Effect::Audit(record) => Some(record),
        _ => None,
    });
    Trial {
        state,
        response,
        audit,
    }
}
