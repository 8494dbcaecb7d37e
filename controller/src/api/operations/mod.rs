//! Handlers for long-running operations, independent of the operation kind.

mod images;

use std::time::Duration;

use drover_proto::ApiError;
use drover_proto::v1::{
    ListOperationsRequest, ListOperationsResponse, OperationRecord, RenewOperationRequest,
    WatchOperationRequest, WatchOperationResponse,
};
use drover_state::access::check_subject_filter;
use drover_state::{Operation, State, Topic, operation_not_found};
use tokio::time::{Instant, timeout_at};

use crate::api::auth::access::Reader;
use crate::api::auth::visible::Visible;
use crate::api::calls::on_leader::Call;
use crate::api::calls::shown::{fingerprint, operation_record};
use crate::api::{Shared, limit_of, wait_of};

/// How often a watch polls the progress, which changes without a log entry.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(250);

/// Whether the reader sees the operation. Users always see operations run by their clients, even before the VMs exist.
fn sees<'a>(state: &'a State, reader: &'a Reader, operation: Operation<'a>) -> bool {
    Visible::new(state, &reader.permissions).has_operation(operation)
        || operation
            .client()
            .is_some_and(|client| client == reader.caller.audit_name())
}

pub(crate) fn list(
    api: &Shared,
    request: &ListOperationsRequest,
    reader: &Reader,
) -> Result<ListOperationsResponse, ApiError> {
    check_subject_filter(&request.subject)?;
    let operations = api.consensus.read(|state| {
        let all = state.operations(request.active).into_iter();
        all.filter(|operation| request.subject.is_empty() || operation.subjects().contains(&request.subject))
            .filter(|operation| sees(state, reader, *operation))
            .take(limit_of(request.limit))
            .map(|operation| operation_record(api, state, operation))
            .collect()
    });
    Ok(ListOperationsResponse { operations })
}

/// Returns the operation's record and whether the operation is active.
fn get(call: &Call, id: &str) -> Result<(OperationRecord, bool), ApiError> {
    let reader = call.reader()?;
    let found = call.api.consensus.read(|state| {
        let operation = state.operation(id).filter(|found| sees(state, &reader, *found))?;
        Some((
            operation_record(&call.api, state, operation),
            operation.is_active(),
        ))
    });
    found.ok_or_else(|| operation_not_found(id))
}

/// Waits until the operation differs from what the client has seen, or has ended.
pub(crate) async fn watch(
    call: Call,
    request: WatchOperationRequest,
) -> Result<WatchOperationResponse, ApiError> {
    call.linearize().await?;
    let until = Instant::now() + wait_of(request.wait_ms);
    loop {
        let change = call
            .api
            .consensus
            .next_change([Topic::Operations, Topic::Migrations, Topic::Cluster]);
        let (operation, is_active) = get(&call, &request.id)?;
        let seen = fingerprint(&operation);
        if !is_active || seen != request.seen || Instant::now() >= until {
            let operation = Some(operation);
            return Ok(WatchOperationResponse { operation, seen });
        }
        let _ = timeout_at(until.min(Instant::now() + PROGRESS_INTERVAL), change.wait()).await;
        call.check_still_leading()?;
    }
}

/// Records a keep-alive from the operation's client.
pub(crate) async fn renew(call: Call, request: RenewOperationRequest) -> Result<OperationRecord, ApiError> {
    call.linearize().await?;
    let (id, user) = (&request.id, call.caller.audit_name());
    let (record, _) = get(&call, id)?;
    call.api
        .consensus
        .read(|state| state.check_operation_open(id, &user))?;
    call.api.memory.renewals.note(id, std::time::Instant::now());
    Ok(record)
}
