//! Operations whose steps are calls of this process. The cluster removes what these calls have created if the operation
//! fails, is cancelled, or is no longer renewed because this process was killed.

use std::time::Duration;

use drover_proto::{Code, rpc, v1};
use drover_views::{OperationState, OperationView};

use super::follow;
use crate::client::Client;
use crate::failure::{CliError, Exit, Result};
use crate::wait::Wait;

/// Renewals within one idle timeout, so that controllers that do not answer do not end the operation.
const RENEWALS: u32 = 6;

/// An operation that this process has begun.
pub struct Driven<'a> {
    /// Its calls do not belong to the operation, so they are also accepted after its end.
    client: &'a Client,
    id: String,
    idle_timeout: Duration,
}

impl<'a> Driven<'a> {
    /// Begins an operation of `kind` that will create `vm`. Fails with `protocol_version` below feature level 3.
    pub async fn begin(client: &'a Client, kind: &str, vm: &str, idle_timeout: Duration) -> Result<Self> {
        let request = v1::BeginOperationRequest {
            request_id: String::new(),
            kind: kind.to_owned(),
            vm: vm.to_owned(),
            idle_timeout_ms: u32::try_from(idle_timeout.as_millis()).unwrap_or(u32::MAX),
        };
        Ok(Self {
            client,
            id: client.ask::<rpc::BeginOperation>(request).await?.id,
            idle_timeout,
        })
    }

    /// The ID of the operation.
    pub fn id(&self) -> &str {
        &self.id
    }

    /// A client whose calls belong to the operation.
    pub fn client(&self) -> Result<Client> {
        self.client.within_operation(&self.id)
    }

    /// Runs `work`, and renews the operation meanwhile. Fails if the operation ends, so `work` must not complete it.
    pub async fn during<T>(&self, work: impl Future<Output = Result<T>>) -> Result<T> {
        let ended = tokio::select! {
            ended = work => ended,
            failure = self.keep_alive() => return Err(failure),
        };
        if let Err(failure) = &ended
            && (failure.exit == Exit::Interrupted || failure.is_unanswered())
        {
            return ended;
        }
        // The end of the operation also explains the calls that have just failed.
        self.renew().await.map_or(ended, Err)
    }

    async fn keep_alive(&self) -> CliError {
        loop {
            tokio::time::sleep(self.idle_timeout / RENEWALS).await;
            if let Some(failure) = self.renew().await {
                return failure;
            }
        }
    }

    /// Returns the reason if the operation no longer runs. A renewal that is lost is made up for by the next one.
    async fn renew(&self) -> Option<CliError> {
        let request = v1::RenewOperationRequest { id: self.id.clone() };
        let operation = match self.client.ask::<rpc::RenewOperation>(request).await {
            Ok(operation) => OperationView::from(operation),
            Err(failure) if failure.code == Code::OperationEnded.as_str() => {
                follow::get(self.client, &self.id).await.ok()?
            }
            Err(failure) if failure.code == Code::OperationNotFound.as_str() => return Some(failure),
            Err(_) => return None,
        };
        (operation.state != OperationState::Running).then(|| follow::failure(&operation))
    }

    /// Ends the operation, unless it has ended already, and waits for its cleanup, which may leave [`follow::leftovers`].
    pub async fn end(&self, failure: Option<&CliError>, wait: Wait) -> Result<OperationView> {
        if failure.is_some_and(|failure| failure.exit == Exit::Interrupted) {
            follow::try_cancel(self.client, &self.id).await?;
        } else {
            let request = v1::EndOperationRequest {
                request_id: String::new(),
                id: self.id.clone(),
                failure: failure.map(|failure| v1::Reason {
                    code: failure.code.clone(),
                    message: failure.message.clone(),
                    ..Default::default()
                }),
            };
            self.client.ask::<rpc::EndOperation>(request).await?;
        }
        follow::until_ended(self.client, &self.id, wait).await
    }

    /// What to tell the user if [`Driven::end`] has failed.
    pub fn sequel(&self) -> String {
        format!(
            "the cluster removes what is left, see `ctl operation show {}`",
            self.id
        )
    }
}
