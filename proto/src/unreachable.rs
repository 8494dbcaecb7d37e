//! Unreachable hosts: the leader does not hear them, but cannot declare them down.
//!
//! Such a host keeps the state UP, so every decision about safety assumes that its guests run. Decisions about work for its
//! agent ask [`Host::is_reachable`] instead.

use crate::v1::{Host, HostState};
use crate::{ApiError, Code};

impl Host {
    /// Whether the host is up and not unreachable, so that its agent can be given work.
    pub fn is_reachable(&self) -> bool {
        self.state() == HostState::Up && self.unreachable.is_none()
    }

    /// Whether the host is unreachable, and known to be running.
    pub fn is_heard_by_witnesses(&self) -> bool {
        (self.unreachable.as_ref()).is_some_and(|why| why.code == Code::HeardByWitnesses.as_str())
    }

    /// Whether the host is unreachable, and may be dead.
    pub fn lacks_witnesses(&self) -> bool {
        self.unreachable.is_some() && !self.is_heard_by_witnesses()
    }

    /// The word for a host that is not reachable: `unreachable` or `down`.
    pub fn absence(&self) -> &'static str {
        if self.unreachable.is_some() {
            "unreachable"
        } else {
            "down"
        }
    }

    /// Refuses an unreachable host, with a message that names the host and the remedy. A host that is down passes.
    ///
    /// # Errors
    /// `heard_by_witnesses` or `witnesses_missing`.
    pub fn check_not_unreachable(&self) -> Result<(), ApiError> {
        if self.unreachable.is_none() {
            return Ok(());
        }
        let name = self.spec.as_ref().map_or("", |spec| spec.name.as_str());
        if self.lacks_witnesses() {
            let message = format!(
                "{name} is unreachable, and too few witnesses answer to declare it down; bring the host or its witnesses back, or run `ctl host confirm-off {name}` after it is off or has rebooted"
            );
            return Err(ApiError::new(Code::WitnessesMissing, message));
        }
        let message = if self.fenced_ms == 0 {
            format!(
                "{name} is unreachable, but witnesses hear it, so its guests may still run; repair its agent or its network, or run `ctl host fence {name}`"
            )
        } else {
            format!("{name} is unreachable and is being fenced; wait until it is down")
        };
        Err(ApiError::new(Code::HeardByWitnesses, message))
    }
}
