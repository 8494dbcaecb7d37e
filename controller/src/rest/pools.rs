//! Pools on Ceph.

use drover_proto::rpc;
use drover_proto::v1::RemovePoolRequest;
use drover_proto::v1::controller_server::Controller;
use drover_views::CephPoolView;
use drover_views::requests::NewPool;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::Rest;
use super::request::{Answer, At, Call, Input, Nothing, answer};

pub(super) fn routes() -> OpenApiRouter<Rest> {
    OpenApiRouter::new()
        .routes(routes!(add_pool))
        .routes(routes!(remove_pool))
}

/// Add a pool on Ceph
///
/// Hosts offer the pool once they have reached Ceph; see the list of pools.
#[utoipa::path(post, path = "/pools", request_body = NewPool, responses((status = 200, body = CephPoolView)))]
async fn add_pool(call: Call, Input(new): Input<NewPool>) -> Answer<CephPoolView> {
    let request = call.change::<rpc::AddPool>(new.into());
    answer(call.api.add_pool(request)).await
}

/// Remove a pool on Ceph
///
/// The pool must have no volumes.
#[utoipa::path(delete, path = "/pools/{pool}", responses((status = 200, body = CephPoolView)))]
async fn remove_pool(call: Call, At(name): At<String>, _: Input<Nothing>) -> Answer<CephPoolView> {
    let request = RemovePoolRequest {
        request_id: call.id(),
        name,
    };
    answer(call.api.remove_pool(call.with(request))).await
}
