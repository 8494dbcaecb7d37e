//! Failure handling of the source's protocol.

use drover_proto::{ApiError, Code};

use super::{SourceProtocol, State};
use crate::codec::{Cancel, Message};
use crate::source::events::{Action, Outcome};

impl SourceProtocol {
    /// Aborts because of a rule. If post-copy was allowed and only the target does not support it, that is the reason
    /// reported.
    pub(super) fn abort(&mut self, fault: ApiError) -> Vec<Action> {
        let fault = match &self.post_copy_unavailable {
            Some(why) => ApiError::new(
                Code::PostCopyUnavailable,
                format!("post-copy is allowed, but {why}; without it: {}", fault.message),
            )
            .field("allow_postcopy"),
            None => fault,
        };
        self.fail_and_notify(fault)
    }

    /// Ends the attempt, and tells the target why.
    pub(super) fn fail_and_notify(&mut self, fault: ApiError) -> Vec<Action> {
        // Release the throttle first, because sending may block on a stalled connection.
        let mut actions = self.release_throttle();
        if self.state != State::New {
            actions.push(Action::Send(Message::Cancel(Cancel::from(&fault))));
        }
        actions.extend(self.fail(fault));
        actions
    }

    /// Returns the action that ends the vCPU throttle, if one is active.
    pub(super) fn release_throttle(&mut self) -> Vec<Action> {
        match std::mem::take(&mut self.throttle) {
            0 => Vec::new(),
            _ => vec![Action::Throttle(0)],
        }
    }

    pub(super) fn fail(&mut self, fault: ApiError) -> Vec<Action> {
        let mut actions = self.release_throttle();
        let end = if self.has_paused() {
            Outcome::FailedPaused(fault)
        } else {
            Outcome::FailedRunning(fault)
        };
        self.state = State::Ended;
        actions.push(Action::End(end));
        actions
    }
}
