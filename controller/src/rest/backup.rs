//! Backups of the cluster, in the file format of `ctl cluster backup`, and the recovery from one.

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use axum::http::header::CONTENT_DISPOSITION;
use axum::response::IntoResponse;
use drover_proto::backup_file::{self, CHUNK_BYTES};
use drover_proto::v1::controller_server::Controller;
use drover_proto::v1::{Backup, Cluster, EndRecoveryRequest, GetBackupRequest, RestoreClusterRequest};
use drover_proto::{ApiError, BACKUP_MESSAGE_BYTES_MAX, Code};
use drover_views::ClusterView;
use serde::Deserialize;
use tokio::task::{JoinError, spawn_blocking};
use utoipa::{IntoParams, ToSchema};
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::Rest;
use super::error::RestError;
use super::file_body::FileBody;
use super::request::{Answer, Call, Input, Params, answer, message};

pub(super) fn routes() -> OpenApiRouter<Rest> {
    OpenApiRouter::new()
        .routes(routes!(get_backup))
        .routes(routes!(restore_cluster))
        .routes(routes!(end_recovery))
}

#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct BackupQuery {
    /// Return the state of this controller, which may be some seconds old. Without a quorum, use
    /// `ctl cluster backup --stale` with a certificate.
    #[serde(default)]
    #[param(required = false)]
    stale: bool,
}

/// Download a backup of the controllers' state
///
/// The file is the same as that of `ctl cluster backup`. It contains secrets, but no volumes or snapshots.
#[utoipa::path(get, path = "/cluster/backup", params(BackupQuery), responses((status = 200, body = inline(FileBody), content_type = "application/octet-stream")))]
async fn get_backup(call: Call, Params(query): Params<BackupQuery>) -> Result<impl IntoResponse, RestError> {
    let request = GetBackupRequest {
        allow_stale: query.stale,
    };
    let backup = message(call.api.get_backup(call.with(request))).await?;
    let encoded = spawn_blocking(move || backup_file::encode(&backup)).await;
    let attachment = [(CONTENT_DISPOSITION, "attachment; filename=\"drover.backup\"")];
    Ok((attachment, encoded.map_err(internal)?))
}

/// Restore a backup in a new cluster with the same ID
///
/// The backup's users and tokens replace the current ones, including the token of this request. No VM starts or stops
/// until `awaited_hosts` is null. VMs that were not running then wait until `awaited_confirmation` is null.
#[utoipa::path(post, path = "/cluster/restore", request_body(content = inline(FileBody), content_type = "application/octet-stream"), responses((status = 200, body = ClusterView)))]
async fn restore_cluster(State(rest): State<Rest>, call: Call, file: FileBody) -> Answer<ClusterView> {
    call.api.check_may_restore(&call.signed_in.caller)?;
    let Ok(_restoring) = rest.restoring.try_lock() else {
        let message = "another backup is being restored; wait until that request has ended";
        let status = StatusCode::TOO_MANY_REQUESTS;
        return Err(RestError::http(status, "too_many_requests", message));
    };
    let state = read_backup(file).await?.state;
    let mut cluster = Cluster::default();
    for (number, data) in state.chunks(CHUNK_BYTES).enumerate() {
        let offset = number * CHUNK_BYTES;
        // Each chunk needs its own request id. The last chunk, which restores the backup, uses the client's id.
        let request_id = if offset + data.len() == state.len() {
            call.id()
        } else {
            format!("{}+{number}", call.id())
        };
        let request = RestoreClusterRequest {
            request_id,
            data: data.to_vec(),
            offset: offset as u64,
            total: state.len() as u64,
        };
        cluster = message(call.api.restore_cluster(call.with(request))).await?;
    }
    Ok(Json(cluster.into()))
}

/// Reads the whole file, so that a damaged one is rejected before any part of it is written to the log.
async fn read_backup(mut file: FileBody) -> Result<Backup, RestError> {
    let size_bytes = file.size_bytes();
    if size_bytes > BACKUP_MESSAGE_BYTES_MAX as u64 {
        let message = format!("the body has {size_bytes} bytes, a backup at most {BACKUP_MESSAGE_BYTES_MAX}");
        let status = StatusCode::PAYLOAD_TOO_LARGE;
        return Err(RestError::http(status, "body_too_large", message));
    }
    let content = file.read(BACKUP_MESSAGE_BYTES_MAX).await?;
    let decoded = spawn_blocking(move || backup_file::decode(&content)).await;
    decoded.map_err(internal)?.ok_or_else(|| {
        let message =
            "invalid or damaged backup, expected a file from GET /cluster/backup or `ctl cluster backup`";
        RestError::invalid("body", message)
    })
}

fn internal(error: JoinError) -> RestError {
    ApiError::new(Code::Internal, error.to_string()).into()
}

/// The final confirmation of a restore.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct RestoreConfirmation {
    /// Confirms that every machine that has not reported its VMs since the restore is powered off, including hosts that
    /// are not in the backup. If any is still on, VMs can run twice and damage their disks.
    #[serde(default)]
    machines_off: bool,
}

/// End the recovery after a restore, and confirm the restore
///
/// `machines_off` releases the VMs that wait for `awaited_confirmation`, also after the recovery has ended. Without it, the
/// request is refused while hosts are missing. Below feature level 3, missing hosts count as lost instead.
#[utoipa::path(post, path = "/cluster/end-recovery", request_body = Option<RestoreConfirmation>, responses((status = 200, body = ClusterView)))]
async fn end_recovery(call: Call, Input(body): Input<RestoreConfirmation>) -> Answer<ClusterView> {
    let request = EndRecoveryRequest {
        request_id: call.id(),
        machines_off: body.machines_off,
    };
    answer(call.api.end_recovery(call.with(request))).await
}
