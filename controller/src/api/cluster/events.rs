//! Handlers that list the cluster's events.

use drover_proto::v1::{ListEventsRequest, ListEventsResponse};
use drover_proto::{ApiError, Code, rpc};
use drover_state::access::check_subject_filter;
use tokio::time::{Instant, timeout_at};

use crate::api::calls::on_leader::Call;
use crate::api::calls::shown;
use crate::api::{Api, Caller, Shared, wait_of};

/// Events after the last one that the client has seen; waits for one, if requested.
pub(crate) async fn list(call: Call, request: ListEventsRequest) -> Result<ListEventsResponse, ApiError> {
    call.linearize().await?;
    wait_for(&call.api, &call.caller, request, || call.check_still_leading()).await
}

impl Api {
    /// Lists events from this controller's state, for a stream that the leader has authorized. This puts no load on the
    /// leader, and a client that reads from this controller after an event sees the change.
    pub(crate) async fn own_events(
        &self,
        caller: &Caller,
        request: ListEventsRequest,
    ) -> Result<ListEventsResponse, ApiError> {
        let reader = self.shared.admit::<rpc::ListEvents>(caller, &request)?;
        let answer = wait_for(&self.shared, caller, request, || Ok(())).await;
        self.shared.redact(&reader, answer)
    }
}

async fn wait_for(
    api: &Shared,
    caller: &Caller,
    request: ListEventsRequest,
    may_continue: impl Fn() -> Result<(), ApiError>,
) -> Result<ListEventsResponse, ApiError> {
    check_subject_filter(&request.subject)?;
    let mut changed = api.consensus.changed();
    let until = Instant::now() + wait_of(request.wait_ms);
    loop {
        changed.borrow_and_update();
        let permissions = api.permissions(caller)?;
        let answer = api
            .consensus
            .read(|state| shown::events(state, &request, &permissions));
        if !answer.events.is_empty() || Instant::now() >= until {
            return Ok(answer);
        }
        // After a timeout, the loop checks for events once more and then returns.
        if let Ok(Err(_)) = timeout_at(until, changed.changed()).await {
            return Err(ApiError::new(
                Code::NoLeader,
                "this controller is stopping; ask another",
            ));
        }
        may_continue()?;
    }
}
