//! Handlers for volumes.

use std::time::Duration;

use drover_proto::v1::command::Kind;
use drover_proto::v1::{
    CreateVolume, CreateVolumeRequest, ListVolumesRequest, ListVolumesResponse, ResizeVolume,
    ResizeVolumeRequest, Volume,
};
use drover_proto::{ApiError, Code, text};
use tokio::time::{Instant, timeout_at};

use super::exports::probe_nbd_export;
use super::images::wait_for_digest;
use crate::api::auth::access::Reader;
use crate::api::auth::visible::Visible;
use crate::api::calls::on_leader::Call;
use crate::api::{Shared, contains_ignoring_case, limit_of};

/// How long a resize waits for a host to test the new size, normally milliseconds. Shorter than the clients' timeouts.
pub(crate) const GROWTH_WAIT: Duration = Duration::from_millis(1_500);

pub(crate) fn list(
    api: &Shared,
    request: &ListVolumesRequest,
    reader: &Reader,
) -> Result<ListVolumesResponse, ApiError> {
    let volumes: Vec<Volume> = api.consensus.read(|state| {
        let visible = Visible::new(state, &reader.permissions);
        // Remove hidden VMs before searching, so that the search cannot match their names.
        let listed = |mut volume: Volume| {
            volume.vms.retain(|name| visible.has_vm_named(name));
            (visible.has_volume(&volume) && volume_matches(request, &volume)).then_some(volume)
        };
        if let Some(name) = &request.name {
            let found = state
                .volume(name)
                .and_then(|volume| listed(state.with_users(volume)));
            return found.into_iter().collect();
        }
        state
            .volumes_after(&request.after)
            .filter_map(listed)
            .take(limit_of(request.limit))
            .collect()
    });
    let volumes = volumes.into_iter().map(|volume| with_progress(api, volume));
    Ok(ListVolumesResponse {
        volumes: volumes.collect(),
    })
}

/// Whether the volume passes the filters `pool` and `search`.
fn volume_matches(request: &ListVolumesRequest, volume: &Volume) -> bool {
    let mut names = [&volume.name, &volume.pool].into_iter().chain(&volume.vms);
    request.pool.as_ref().is_none_or(|pool| volume.pool == *pool)
        && (request.search.as_ref())
            .is_none_or(|search| names.any(|name| contains_ignoring_case(name, search)))
}

/// The volume with the progress of its import or move. A migration reports the combined progress of all its disks.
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

/// Creates a volume. For a volume on an NBD export, a host probes the export first.
pub(crate) async fn create(call: Call, request: CreateVolumeRequest) -> Result<Volume, ApiError> {
    wait_for_digest(&call, request.volume.as_ref()).await?;
    let volume = probe_nbd_export(&call, request.volume).await?;
    // Clear the fields that only the cluster sets; an older controller would halt at a log entry that contains them.
    let mut volume = volume.map(|volume| Volume {
        operation: String::new(),
        unavailable_reason: String::new(),
        moving: None,
        growth: None,
        growth_failure: None,
        ..volume
    });
    volume.iter_mut().for_each(Volume::clear_identity);
    let create = Kind::CreateVolume(CreateVolume { volume });
    call.change(&request.request_id, create).await
}

/// Resizes a volume and waits briefly, because older clients treat the response as the final result. For the same
/// reason, the response to a pending resize has the requested size; newer clients see `growth` and read the volume.
pub(crate) async fn resize(call: Call, request: ResizeVolumeRequest) -> Result<Volume, ApiError> {
    let ResizeVolumeRequest {
        request_id,
        name,
        size_bytes,
    } = request;
    let command = Kind::ResizeVolume(ResizeVolume { name, size_bytes });
    let asked: Volume = call.change(&request_id, command).await?;
    if call.is_dry_run() {
        // No host tests the size, so this is the answer after a successful test.
        return Ok(Volume {
            size_bytes,
            growth: None,
            ..asked
        });
    }
    let deadline = Instant::now() + GROWTH_WAIT;
    let mut changed = call.api.consensus.changed();
    while asked.size_bytes < size_bytes && Instant::now() < deadline {
        changed.borrow_and_update();
        let now = call
            .api
            .consensus
            .read(|state| state.volume(&asked.name).cloned());
        let Some(now) = now.filter(|now| now.created_ms == asked.created_ms) else {
            break;
        };
        if now.size_bytes >= size_bytes {
            return Ok(Volume {
                size_bytes,
                initial_bytes: now.initial_bytes,
                growth: None,
                ..asked
            });
        }
        if let Some(why) = &now.growth_failure {
            let code = Code::parse(&why.code).unwrap_or(Code::Internal);
            let message = text!["volume ", &now.name, " keeps its size: ", why];
            return Err(ApiError::typed(code, message).field("size_bytes"));
        }
        if !matches!(timeout_at(deadline, changed.changed()).await, Ok(Ok(()))) {
            break;
        }
    }
    Ok(Volume { size_bytes, ..asked })
}
