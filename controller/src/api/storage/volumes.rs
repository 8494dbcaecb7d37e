//! Volumes for clients.

use drover_proto::ApiError;
use drover_proto::v1::command::Kind;
use drover_proto::v1::{CreateVolume, CreateVolumeRequest, ListVolumesRequest, ListVolumesResponse, Volume};

use super::exports::probe_nbd_export;
use super::images::wait_for_digest;
use crate::api::Shared;
use crate::api::auth::access::Reader;
use crate::api::auth::visible::Visible;
use crate::api::calls::on_leader::Call;

pub(crate) fn list(
    api: &Shared,
    _: &ListVolumesRequest,
    reader: &Reader,
) -> Result<ListVolumesResponse, ApiError> {
    let volumes: Vec<Volume> = api.consensus.read(|state| {
        let visible = Visible::new(state, &reader.permissions);
        let all = state.volumes_with_users().into_iter();
        all.filter_map(|volume| visible.volume(volume)).collect()
    });
    let volumes = volumes.into_iter().map(|volume| with_progress(api, volume));
    Ok(ListVolumesResponse {
        volumes: volumes.collect(),
    })
}

/// The volume with the progress of its import or move. A migration reports that of all its disks together.
fn with_progress(api: &Shared, volume: Volume) -> Volume {
    let Some(moving) = volume
        .moving
        .as_ref()
        .filter(|moving| !moving.migration.is_empty())
    else {
        return api.memory.snapshots.merge_volume(volume);
    };
    let migration = api
        .consensus
        .read(|state| state.migration(&moving.migration).cloned());
    let progress = migration.and_then(|migration| api.memory.progress.merge(migration).progress?.disks);
    Volume { progress, ..volume }
}

/// Creates a volume; one on an NBD export only after a host has found the export.
pub(crate) async fn create(call: Call, request: CreateVolumeRequest) -> Result<Volume, ApiError> {
    wait_for_digest(&call, request.volume.as_ref()).await?;
    let volume = probe_nbd_export(&call, request.volume).await?;
    let create = Kind::CreateVolume(CreateVolume { volume });
    call.change(&request.request_id, create).await
}
