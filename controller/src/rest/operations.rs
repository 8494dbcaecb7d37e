//! Routes for long-running operations.

use axum::Json;
use drover_proto::rpc;
use drover_proto::v1::controller_server::Controller;
use drover_proto::v1::{
    CancelOperationRequest, ListOperationsRequest, OperationRecord, OperationState, RenewOperationRequest,
    WatchOperationRequest,
};
use drover_views::OperationView;
use drover_views::requests::{NewOperation, OperationOutcome};
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::Rest;
use super::list::{ListQuery, Page, descending, list_query, number_in};
use super::request::{Answer, At, Call, Input, Nothing, Params, answer, message};

pub(super) fn routes() -> OpenApiRouter<Rest> {
    OpenApiRouter::new()
        .routes(routes!(list_operations, begin_operation))
        .routes(routes!(get_operation))
        .routes(routes!(cancel_operation))
        .routes(routes!(renew_operation))
        .routes(routes!(end_operation))
}

list_query! { OperationQuery of "operations" {
    /// List only the operations on this object, such as `vm/web`.
    subject: Option<String>,
    /// List only the operations that have not ended.
    #[serde(default)]
    #[param(required = false)]
    active: bool,
} }

/// List the operations, including migrations and drains
///
/// Operations that have not ended come first, and each group has the newest first. An operation that ends between two
/// requests may be on two pages.
#[utoipa::path(get, path = "/operations", params(OperationQuery), responses((status = 200, body = Page<OperationView>)))]
async fn list_operations(call: Call, Params(query): Params<OperationQuery>) -> Answer<Page<OperationView>> {
    let request = ListOperationsRequest {
        subject: query.subject.clone().unwrap_or_default(),
        active: query.active,
        limit: 0,
        // Only the leader knows the progress of operations.
        allow_stale: false,
    };
    let mut operations = message(call.api.list_operations(call.with(request)))
        .await?
        .operations;
    operations.sort_by_cached_key(page_key);
    query.part().answer(operations, page_key)
}

/// The pagination key: active operations first, then newest first, with ties broken by id.
fn page_key(operation: &OperationRecord) -> String {
    let is_active = matches!(
        operation.state(),
        OperationState::Running | OperationState::Undoing
    );
    format!(
        "{} {} {} {}",
        u8::from(!is_active),
        descending(operation.created_ms),
        descending(number_in(&operation.id)),
        operation.id
    )
}

/// Show an operation with its steps and their progress
#[utoipa::path(get, path = "/operations/{id}", responses((status = 200, body = OperationView)))]
async fn get_operation(call: Call, At(id): At<String>) -> Answer<OperationView> {
    let request = WatchOperationRequest {
        id,
        seen: 0,
        wait_ms: 0,
    };
    let watched = message(call.api.watch_operation(call.with(request))).await?;
    Ok(Json(watched.operation.unwrap_or_default().into()))
}

/// Cancel an operation
///
/// The request returns immediately; the state is `undoing` until the operation has removed what it has created.
#[utoipa::path(post, path = "/operations/{id}/cancel", responses((status = 200, body = OperationView)))]
async fn cancel_operation(call: Call, At(id): At<String>, _: Input<Nothing>) -> Answer<OperationView> {
    let request_id = call.id();
    let request = CancelOperationRequest { request_id, id };
    answer(call.api.cancel_operation(call.with(request))).await
}

/// Begin an operation whose steps are further requests
///
/// Requests with its ID in the header `Drover-Operation` belong to it. The objects that they create are removed if the
/// operation fails, is cancelled, or is not renewed in time.
#[utoipa::path(post, path = "/operations", request_body = NewOperation, responses((status = 200, body = OperationView)))]
async fn begin_operation(call: Call, Input(new): Input<NewOperation>) -> Answer<OperationView> {
    let request = call.change::<rpc::BeginOperation>(new.into());
    answer(call.api.begin_operation(request)).await
}

/// Restart the idle timeout of an operation
///
/// Only the user who began the operation may renew it. `Idempotency-Key` is ignored.
#[utoipa::path(post, path = "/operations/{id}/renew", responses((status = 200, body = OperationView)))]
async fn renew_operation(call: Call, At(id): At<String>, _: Input<Nothing>) -> Answer<OperationView> {
    answer(call.api.renew_operation(call.with(RenewOperationRequest { id }))).await
}

/// End an operation that a client has begun
///
/// Only the user who began the operation may end it. The request changes nothing if the operation is no longer running.
#[utoipa::path(post, path = "/operations/{id}/end", request_body = Option<OperationOutcome>, responses((status = 200, body = OperationView)))]
async fn end_operation(
    call: Call,
    At(id): At<String>,
    Input(outcome): Input<OperationOutcome>,
) -> Answer<OperationView> {
    let request = call.change::<rpc::EndOperation>(outcome.request(id));
    answer(call.api.end_operation(request)).await
}
