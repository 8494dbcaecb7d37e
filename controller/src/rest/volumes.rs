//! Routes for volumes and pools.

use axum::Json;
use axum::response::IntoResponse;
use drover_proto::v1::controller_server::Controller;
use drover_proto::v1::{
    CancelVolumeMoveRequest, DeleteVolumeRequest, ListHostsRequest, ListVolumesRequest, MoveVolumeRequest,
    RenameVolumeRequest, ResizeVolumeRequest, SetVolumeProtectionRequest, Volume,
};
use drover_proto::{ApiError, Code, rpc};
use drover_state::Revised;
use drover_views::requests::NewVolume;
use drover_views::{ClusterPoolView, VolumeView};
use serde::Deserialize;
use utoipa::{IntoParams, ToSchema};
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::Rest;
use super::error::RestError;
use super::etag::{Tagged, tagged};
use super::list::{ListQuery, Page, list_query};
use super::request::{Answer, At, Call, Input, Nothing, Params, answer, message};

pub(super) fn routes() -> OpenApiRouter<Rest> {
    OpenApiRouter::new()
        .routes(routes!(list_volumes, create_volume))
        .routes(routes!(get_volume, resize_volume, delete_volume))
        .routes(routes!(rename_volume))
        .routes(routes!(set_volume_protection))
        .routes(routes!(move_volume))
        .routes(routes!(cancel_volume_move))
        .routes(routes!(list_pools))
}

list_query! { VolumeQuery of "volumes" {
    /// List only the volumes in this pool.
    pool: Option<String>,
    /// List only volumes whose name, pool name or VM names contain this text.
    search: Option<String>,
} }

/// List the volumes
#[utoipa::path(get, path = "/volumes", params(VolumeQuery), responses((status = 200, body = Page<VolumeView>)))]
async fn list_volumes(call: Call, Params(query): Params<VolumeQuery>) -> Answer<Page<VolumeView>> {
    let allow_stale = query.allow_stale();
    let part = query.part();
    let request = ListVolumesRequest {
        allow_stale,
        after: part.after()?.unwrap_or_default(),
        limit: part.limit_with_next()?,
        name: None,
        pool: query.pool.clone(),
        search: query.search.clone(),
    };
    let volumes = message(call.api.list_volumes(call.with(request))).await?.volumes;
    let hosts = match call
        .api
        .list_hosts(call.with(ListHostsRequest { allow_stale }))
        .await
    {
        Ok(listed) => listed.into_inner().hosts,
        // Callers whose roles cover only some VMs may see those VMs' volumes, but not the pools' free space.
        Err(refused) if refused.code() == tonic::Code::PermissionDenied => Vec::new(),
        Err(refused) => return Err(refused.into()),
    };
    let space = VolumeView::pool_space(hosts, &[]);
    let view = |volume| {
        let mut view = VolumeView::from(volume);
        space.add_to(&mut view);
        view
    };
    let page = part.of(volumes, |volume: &Volume| volume.name.clone(), view)?;
    Ok(Json(page))
}

/// Create a volume
///
/// A volume created from an image has the state `filling` until a host has copied the image.
#[utoipa::path(post, path = "/volumes", request_body = NewVolume, responses((status = 200, body = VolumeView)))]
async fn create_volume(call: Call, Input(new): Input<NewVolume>) -> Answer<VolumeView> {
    let request = call.change::<rpc::CreateVolume>(new.into());
    answer(call.api.create_volume(request)).await
}

/// Show a volume
#[utoipa::path(get, path = "/volumes/{volume}", responses((status = 200, body = VolumeView, headers(("ETag" = String, description = "Revision, for `If-Match`")))))]
async fn get_volume(call: Call, At(name): At<String>) -> Result<impl IntoResponse, RestError> {
    let volume = read_volume(&call, &name).await?;
    Ok(tagged(&volume.revision(), VolumeView::from(volume)))
}

async fn read_volume(call: &Call, name: &str) -> Result<Volume, RestError> {
    let request = ListVolumesRequest {
        name: Some(name.to_owned()),
        ..ListVolumesRequest::default()
    };
    let listed = message(call.api.list_volumes(call.with(request))).await?;
    let found = listed.volumes.into_iter().find(|volume| volume.name == name);
    found.ok_or_else(|| {
        let fault = ApiError::new(Code::VolumeNotFound, format!("volume {name:?} not found"));
        RestError::from(fault.field("volume"))
    })
}

/// Changes to a volume.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct VolumeChange {
    /// New size of the volume, in bytes; a multiple of 1 MiB. A volume cannot shrink, unless it was created too large for its
    /// pool. Passing the current size cancels a pending resize.
    size_bytes: u64,
}

/// Grow a volume
///
/// A host first checks that the pool supports the size. If the check is still running, the response has
/// `requested_size_bytes`, which becomes null when the resize ends. If the resize fails, `resize_failure` says why.
#[utoipa::path(patch, path = "/volumes/{volume}", request_body = VolumeChange, responses((status = 200, body = VolumeView, headers(("ETag" = String, description = "Revision, for `If-Match`")))))]
async fn resize_volume(
    call: Call,
    At(name): At<String>,
    Input(change): Input<VolumeChange>,
) -> Result<Tagged<VolumeView>, RestError> {
    let request = ResizeVolumeRequest {
        request_id: call.id(),
        name,
        size_bytes: change.size_bytes,
    };
    let mut volume = message(call.api.resize_volume(call.with(request))).await?;
    // Reread the volume during a resize, because the response has the requested size rather than the actual size.
    if volume.growth.is_some() {
        volume = read_volume(&call, &volume.name).await?;
    }
    Ok(tagged(&volume.revision(), volume.into()))
}

#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct DeleteVolumeQuery {
    /// Keep the volume's data in the pool for good, outside the trash.
    #[serde(default)]
    #[param(required = false)]
    keep_data: bool,
    /// Skip the trash, and also delete the volume's data that restores have replaced.
    #[serde(default)]
    #[param(required = false)]
    purge: bool,
}

/// Move a volume to the trash
#[utoipa::path(delete, path = "/volumes/{volume}", params(DeleteVolumeQuery), responses((status = 200, body = VolumeView)))]
async fn delete_volume(
    call: Call,
    At(name): At<String>,
    Params(query): Params<DeleteVolumeQuery>,
    _: Input<Nothing>,
) -> Answer<VolumeView> {
    let request = DeleteVolumeRequest {
        request_id: call.id(),
        name,
        remove_content: !query.keep_data,
        purge: query.purge,
    };
    answer(call.api.delete_volume(call.with(request))).await
}

/// The new name of a volume.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct NewVolumeName {
    /// New name of the volume.
    name: String,
}

/// Rename a volume
///
/// VMs that use the volume must be stopped. They keep the disk and its serial number.
#[utoipa::path(post, path = "/volumes/{volume}/rename", request_body = NewVolumeName, responses((status = 200, body = VolumeView)))]
async fn rename_volume(
    call: Call,
    At(name): At<String>,
    Input(new): Input<NewVolumeName>,
) -> Answer<VolumeView> {
    let request = RenameVolumeRequest {
        request_id: call.id(),
        name,
        new_name: new.name,
    };
    answer(call.api.rename_volume(call.with(request))).await
}

/// The protection of a volume.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct VolumeProtection {
    /// Whether the cluster refuses to delete the volume, and to replace or abandon its data.
    protected: bool,
}

/// Protect a volume from deletion and restores, or end its protection
#[utoipa::path(post, path = "/volumes/{volume}/protection", request_body = VolumeProtection, responses((status = 200, body = VolumeView)))]
async fn set_volume_protection(
    call: Call,
    At(name): At<String>,
    Input(protection): Input<VolumeProtection>,
) -> Answer<VolumeView> {
    let request = SetVolumeProtectionRequest {
        request_id: call.id(),
        name,
        protected: protection.protected,
    };
    answer(call.api.set_volume_protection(call.with(request))).await
}

/// The target of a move.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct NewVolumeMove {
    /// Name of the pool to which the volume moves.
    pool: String,
}

/// Move a volume to another pool
///
/// A running VM stays on its host; starting a stopped VM aborts the move. The move has ended when `moving` is null;
/// if it has failed, `move_failure` says why.
#[utoipa::path(post, path = "/volumes/{volume}/move", request_body = NewVolumeMove, responses((status = 200, body = VolumeView)))]
async fn move_volume(
    call: Call,
    At(name): At<String>,
    Input(to): Input<NewVolumeMove>,
) -> Answer<VolumeView> {
    let request = MoveVolumeRequest {
        request_id: call.id(),
        name,
        pool: to.pool,
    };
    answer(call.api.move_volume(call.with(request))).await
}

/// Cancel the move of a volume
#[utoipa::path(post, path = "/volumes/{volume}/move/cancel", responses((status = 200, body = VolumeView)))]
async fn cancel_volume_move(call: Call, At(name): At<String>, _: Input<Nothing>) -> Answer<VolumeView> {
    let request = CancelVolumeMoveRequest {
        request_id: call.id(),
        name,
        content_id: 0,
    };
    answer(call.api.cancel_volume_move(call.with(request))).await
}

list_query! { PoolQuery of "pools" {} }

/// List the pools
#[utoipa::path(get, path = "/pools", params(PoolQuery), responses((status = 200, body = Page<ClusterPoolView>)))]
async fn list_pools(call: Call, Params(query): Params<PoolQuery>) -> Answer<Page<ClusterPoolView>> {
    let allow_stale = query.allow_stale();
    let hosts = message(call.api.list_hosts(call.with(ListHostsRequest { allow_stale }))).await?;
    let request = ListVolumesRequest {
        allow_stale,
        ..ListVolumesRequest::default()
    };
    let volumes = message(call.api.list_volumes(call.with(request))).await?;
    let pools = ClusterPoolView::list(&hosts.hosts, &volumes.volumes);
    let name = |pool: &ClusterPoolView| pool.name.clone();
    query.part().answer(pools, name)
}
