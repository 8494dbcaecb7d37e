//! Routes for the status of Ceph, and for removing its disks. Only root's `ctl` on a host can add a disk.

use drover_proto::v1::controller_server::Controller;
use drover_proto::v1::{GetCephRequest, RemoveCephDiskRequest};
use drover_views::{CephDaemonView, CephView};
use serde::Deserialize;
use utoipa::IntoParams;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::Rest;
use super::request::{Answer, At, Call, Input, Nothing, Params, answer};

pub(super) fn routes() -> OpenApiRouter<Rest> {
    OpenApiRouter::new()
        .routes(routes!(get_ceph))
        .routes(routes!(remove_ceph_disk))
        .routes(routes!(cancel_ceph_disk_removal))
}

/// Show the health, space and daemons of each Ceph that the cluster uses
///
/// The request takes a few seconds if a Ceph does not answer.
#[utoipa::path(get, path = "/ceph", responses((status = 200, body = CephView)))]
async fn get_ceph(call: Call) -> Answer<CephView> {
    answer(call.api.get_ceph(call.with(GetCephRequest {}))).await
}

#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct RemoveCephDiskQuery {
    /// The disk is dead. Remove it without waiting for new copies, if other disks have all of its data.
    #[serde(default)]
    #[param(required = false)]
    lost: bool,
    /// With `lost`: remove the disk even if it may have the last copy of some data.
    #[serde(default)]
    #[param(required = false)]
    abandon_data: bool,
}

/// Start the removal of a disk from the Ceph that Drover has set up
///
/// The removal has finished when `GET /ceph` no longer lists the disk. The disk is not erased.
#[utoipa::path(delete, path = "/hosts/{host}/ceph-disks/{disk}", params(RemoveCephDiskQuery), responses((status = 200, body = CephDaemonView)))]
async fn remove_ceph_disk(
    call: Call,
    At((host, disk)): At<(String, String)>,
    Params(query): Params<RemoveCephDiskQuery>,
    _: Input<Nothing>,
) -> Answer<CephDaemonView> {
    let request = RemoveCephDiskRequest {
        request_id: call.id(),
        host,
        disk,
        lost: query.lost,
        abandon_data: query.abandon_data,
        cancel: false,
    };
    answer(call.api.remove_ceph_disk(call.with(request))).await
}

/// Cancel the removal of a disk from Ceph
#[utoipa::path(post, path = "/hosts/{host}/ceph-disks/{disk}/cancel-removal", responses((status = 200, body = CephDaemonView)))]
async fn cancel_ceph_disk_removal(
    call: Call,
    At((host, disk)): At<(String, String)>,
    _: Input<Nothing>,
) -> Answer<CephDaemonView> {
    let request = RemoveCephDiskRequest {
        request_id: call.id(),
        host,
        disk,
        cancel: true,
        ..RemoveCephDiskRequest::default()
    };
    answer(call.api.remove_ceph_disk(call.with(request))).await
}
