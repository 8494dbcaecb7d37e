//! The route that exports a volume as a qcow2 file.

use axum::body::Body;
use axum::extract::Request;
use axum::http::header::{CONTENT_DISPOSITION, CONTENT_LENGTH, CONTENT_TYPE};
use axum::response::IntoResponse;
use drover_proto::v1::ExportVolumeRequest;
use drover_proto::v1::controller_server::Controller;
use drover_proto::{ApiError, Code};
use futures_util::{StreamExt, TryStreamExt};
use serde::Deserialize;
use utoipa::IntoParams;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::error::RestError;
use super::file_body::FileBody;
use super::request::{At, Call, Params, message};
use super::{PREFIX, Rest};

pub(super) fn routes() -> OpenApiRouter<Rest> {
    OpenApiRouter::new().routes(routes!(export_volume))
}

/// Whether `request` is for the volume export route.
pub(super) fn is_export(request: &Request) -> bool {
    let path = request.uri().path().strip_prefix(PREFIX).unwrap_or_default();
    path.strip_prefix("/volumes/")
        .is_some_and(|rest| rest.ends_with("/content"))
}

#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct ContentQuery {
    /// Return the volume's copy in this snapshot, given as its ID or as `VM/NAME`.
    snapshot: Option<String>,
}

/// Download a volume as a qcow2 file
///
/// The request is refused while a VM may write to the volume. The response begins after a host has scanned the volume for
/// data. If the volume changes during the download, the body ends before `Content-Length` is reached.
#[utoipa::path(get, path = "/volumes/{volume}/content", params(ContentQuery), responses((status = 200, body = inline(FileBody), content_type = "application/octet-stream")))]
async fn export_volume(
    call: Call,
    At(volume): At<String>,
    Params(query): Params<ContentQuery>,
) -> Result<impl IntoResponse, RestError> {
    let request = ExportVolumeRequest {
        volume: volume.clone(),
        snapshot: query.snapshot.unwrap_or_default(),
    };
    let mut responses = message(call.api.export_volume(call.with(request))).await?;
    let first = loop {
        let Some(response) = responses.try_next().await? else {
            return Err(ApiError::new(Code::Internal, "the export ended without a file").into());
        };
        if response.file_bytes > 0 {
            break response;
        }
    };
    let headers = [
        (CONTENT_TYPE, "application/octet-stream".to_owned()),
        (CONTENT_LENGTH, first.file_bytes.to_string()),
        (
            CONTENT_DISPOSITION,
            format!("attachment; filename=\"{volume}.qcow2\""),
        ),
    ];
    // Log the error, because the client sees only a truncated body.
    let rest = responses
        .inspect_err(move |status| tracing::warn!(volume, "an export failed: {}", status.message()))
        .map_ok(|response| response.data);
    let data = tokio_stream::once(Ok(first.data)).chain(rest);
    Ok((headers, Body::from_stream(data)))
}
