//! Routes for Ceph pools, pool scans, and adopting existing pool data as volumes.

use drover_proto::rpc;
use drover_proto::v1::controller_server::Controller;
use drover_proto::v1::{AdoptVolumeRequest, RemovePoolRequest, ScanPoolRequest};
use drover_views::requests::NewPool;
use drover_views::{CephPoolView, PoolScanView, VolumeView};
use serde::Deserialize;
use utoipa::ToSchema;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::Rest;
use super::request::{Answer, At, Call, Input, Nothing, answer};

pub(super) fn routes() -> OpenApiRouter<Rest> {
    OpenApiRouter::new()
        .routes(routes!(add_pool))
        .routes(routes!(remove_pool))
        .routes(routes!(scan_pool))
        .routes(routes!(adopt_volume))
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

/// Scan a pool
///
/// Lists data that belongs to no volume, volumes whose data is missing, and foreign RBD images. Changes nothing.
#[utoipa::path(get, path = "/pools/{pool}/scan", responses((status = 200, body = PoolScanView)))]
async fn scan_pool(call: Call, At(pool): At<String>) -> Answer<PoolScanView> {
    answer(call.api.scan_pool(call.with(ScanPoolRequest { pool }))).await
}

/// A request to adopt existing data in a pool as a volume.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct NewAdoption {
    /// The `data` of an entry in the scan of the pool.
    data: String,
    /// Name of the volume. Default: its last known name, or that of the RBD image.
    name: Option<String>,
    /// Label of the team that gets the volume, such as `team=web`.
    team: Option<String>,
    /// Whether to replace the data of an existing volume. The old data stays in its pool. Default: false.
    replace: Option<bool>,
    /// Name of a stopped VM that gets the volume as its UEFI variables.
    variables_of: Option<String>,
}

/// Adopt data in a pool as a volume
///
/// Nothing is copied. A foreign RBD image is renamed.
#[utoipa::path(post, path = "/pools/{pool}/adopt", request_body = NewAdoption, responses((status = 200, body = VolumeView)))]
async fn adopt_volume(
    call: Call,
    At(pool): At<String>,
    Input(new): Input<NewAdoption>,
) -> Answer<VolumeView> {
    let request = AdoptVolumeRequest {
        request_id: call.id(),
        pool,
        data: new.data,
        name: new.name.unwrap_or_default(),
        team: new.team.unwrap_or_default(),
        replace: new.replace.unwrap_or_default(),
        variables_of: new.variables_of.unwrap_or_default(),
    };
    answer(call.api.adopt_volume(call.with(request))).await
}
