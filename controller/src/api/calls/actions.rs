//! Changes that are made outside the replicated state: images, addresses of controllers, the leadership.
//!
//! A command `NoteAction` puts their result into the audit log, and keeps it for a repeated request. While a controller
//! is too old for that command, the changes are not recorded.

use drover_proto::v1::command::Kind;
use drover_proto::v1::note_action::Action;
use drover_proto::v1::{ImageOnHost, NoteAction};
use drover_proto::{ApiError, Code};
use drover_state::levels::ACCESS;
use drover_state::{State, into_result, known_answer};

use super::on_leader::Call;
use crate::request_id;

/// The result of an action. Only image actions return per-host results.
pub(crate) type Outcome = Result<Vec<ImageOnHost>, ApiError>;

/// Runs `work` to its end even if the caller disconnects, which would otherwise keep a change out of the audit log.
pub(crate) async fn to_the_end<T: Send + 'static>(
    work: impl Future<Output = Result<T, ApiError>> + Send + 'static,
) -> Result<T, ApiError> {
    let ended = tokio::spawn(request_id::inherit(work)).await;
    ended.map_err(|error| ApiError::new(Code::Internal, error.to_string()))?
}

pub(crate) struct Asked {
    call: Call,
    request_id: String,
    action: Action,
}

impl Asked {
    pub(crate) fn new(call: &Call, request_id: String, action: Action) -> Self {
        let mut call = call.clone();
        // The objects that actions change have no revision to compare.
        call.caller.if_match = None;
        Self {
            call,
            request_id,
            action,
        }
    }

    /// Does `work` and records its outcome. A repeated request gets the first outcome instead.
    pub(crate) async fn once(self, work: impl Future<Output = Outcome> + Send + 'static) -> Outcome {
        self.call.linearize().await?;
        if let Some(first) = self.recorded()? {
            return first;
        }
        to_the_end(async move {
            let outcome = work.await;
            // Do not record this error: the request is retried at the next leader.
            if outcome.as_ref().is_err_and(|error| error.code == Code::NoLeader) {
                return outcome;
            }
            self.record(&outcome).await?;
            outcome
        })
        .await
    }

    /// The recorded outcome, if this request is a retry.
    ///
    /// # Errors
    /// The request id is too long, or was used for another request.
    pub(crate) fn recorded(&self) -> Result<Option<Outcome>, ApiError> {
        let command = self
            .call
            .command(&self.request_id, Some(self.note(&Ok(Vec::new()))))?;
        let known = self
            .call
            .api
            .consensus
            .read(|state| known_answer(state, &command))?;
        Ok(known.map(|response| into_result(response).map(|response| response.image_hosts)))
    }

    /// Writes the outcome into the audit log.
    ///
    /// # Errors
    /// The entry was not committed.
    pub(crate) async fn record(&self, outcome: &Outcome) -> Result<(), ApiError> {
        let consensus = &self.call.api.consensus;
        if consensus.read(State::feature_level) >= ACCESS {
            let command = self.call.command(&self.request_id, Some(self.note(outcome)))?;
            // Ignore the command's response, which only repeats `outcome`.
            consensus.propose(command).await?;
            tracing::info!(request_id = self.request_id, "recorded in the audit log");
        }
        Ok(())
    }

    fn note(&self, outcome: &Outcome) -> Kind {
        let error = outcome.as_ref().err();
        Kind::NoteAction(NoteAction {
            action: Some(self.action.clone()),
            error: error.cloned().map(Into::into),
            field: error.map(|error| error.field.clone()).unwrap_or_default(),
            hosts: outcome.clone().unwrap_or_default(),
        })
    }
}
