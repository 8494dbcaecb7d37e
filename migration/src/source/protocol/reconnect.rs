//! Replaces the broken control channel of a post-copy.
//!
//! ```text
//!  AwaitingReady, PostCopy ──connection failed──▶ Reconnecting ──Connected──▶ AwaitingReady ──Ready──▶ PostCopy
//! ```
//!
//! This begins as soon as the state is sent: the target may be running although its Ready has not arrived. The source
//! cannot tell a target that has ended from one that it cannot reach, so it keeps trying until it is cancelled by the
//! outcome in the log, or until the target's timeout must have expired.

use std::time::Duration;

use drover_proto::{ApiError, Code};

use super::{SourceProtocol, State};
use crate::handshake::feature;
use crate::post_copy::RECONNECT_TIMEOUT;
use crate::source::events::Action;

/// Delay before each attempt but the first.
const RETRY_DELAY: Duration = Duration::from_millis(250);
/// The source's reconnect timeout. Longer than the target's, because the target may notice the loss later.
const TIMEOUT: Duration = RECONNECT_TIMEOUT.saturating_add(Duration::from_secs(120));

/// The state of the control channel.
#[derive(Debug, Default)]
pub(super) struct Link {
    /// The token that a new connection must present; `None` if the target does not support reconnecting.
    token: Option<Vec<u8>>,
    lost_at: Option<Duration>,
    was_ready: bool,
}

impl Link {
    /// Creates the initial state for the negotiated `features`.
    pub(super) fn new(features: u32, token: &[u8]) -> Self {
        Self {
            token: (features & feature::RECONNECT != 0).then(|| token.to_vec()),
            ..Self::default()
        }
    }

    /// Records the target's Ready. Returns whether Ready was already received on an earlier connection.
    pub(super) fn on_ready(&mut self) -> bool {
        self.lost_at = None;
        std::mem::replace(&mut self.was_ready, true)
    }
}

impl SourceProtocol {
    pub(super) fn on_connection_failed(&mut self, now: Duration, fault: ApiError) -> Vec<Action> {
        let is_needed = self.post_copy
            && matches!(
                self.state,
                State::AwaitingReady | State::PostCopy | State::Reconnecting
            );
        let Some(token) = self.link.token.clone().filter(|_| is_needed) else {
            return self.fail(fault);
        };
        let delay = if self.link.lost_at.is_some() {
            RETRY_DELAY
        } else {
            tracing::warn!(%fault, "the link to the target is lost; connecting again");
            Duration::ZERO
        };
        let waited = now.saturating_sub(*self.link.lost_at.get_or_insert(now));
        if waited >= TIMEOUT {
            let message = format!(
                "cannot connect to the target again for {} s: {}",
                waited.as_secs(),
                fault.message
            );
            return self.fail(ApiError::new(Code::LinkLost, message));
        }
        self.transition(State::Reconnecting, [Action::Reconnect { token, delay }])
    }
}
