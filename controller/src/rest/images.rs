//! Routes for images.

use axum::Json;
use axum::extract::{MatchedPath, Request, State};
use drover_proto::v1::controller_server::Controller;
use drover_proto::v1::{DeleteImageRequest, ImportImageRequest, ImportImageResponse, ListImagesRequest};
use drover_proto::{ApiError, Code};
use drover_views::{ImageChangeView, ImageView};
use futures_util::stream::unfold;
use serde::Deserialize;
use tonic::Status;
use utoipa::IntoParams;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::Rest;
use super::error::RestError;
use super::file_body::FileBody;
use super::list::{ListQuery, Page, list_query};
use super::request::{Answer, At, Call, Input, Nothing, Params, message};
use crate::api::{Api, UrlImport};

pub(super) fn routes() -> OpenApiRouter<Rest> {
    OpenApiRouter::new()
        .routes(routes!(list_images))
        .routes(routes!(import_image, delete_image))
        .routes(routes!(import_image_from_url))
}

list_query! { ImageQuery of "images" {} }

/// List the images with the hosts that have them
///
/// A team sees the images that are published to it. With `team_images` it also sees the others, except those that were
/// uploaded or downloaded for one VM.
#[utoipa::path(get, path = "/images", params(ImageQuery), responses((status = 200, body = Page<ImageView>)))]
async fn list_images(call: Call, Params(query): Params<ImageQuery>) -> Answer<Page<ImageView>> {
    let allow_stale = query.allow_stale();
    let listed = message(call.api.list_images(call.with(ListImagesRequest { allow_stale }))).await?;
    let images: Vec<ImageView> = listed.images.into_iter().map(ImageView::from).collect();
    let key = |image: &ImageView| format!("{} {}", image.image.name, image.image.blake3);
    query.part().answer(images, key)
}

#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct ImportQuery {
    /// Replace a different file with the same name.
    #[serde(default)]
    #[param(required = false)]
    replace: bool,
    /// Expected BLAKE3 digest of the file, as 64 hexadecimal digits. A file with another digest is discarded. If all
    /// hosts already have the file, the server responds without reading the body.
    blake3: Option<String>,
}

/// Upload an image to all hosts that are up
///
/// The body is the file. An interrupted upload leaves nothing on the hosts. The request is refused if it fails on every
/// host; otherwise check `hosts` and `down` in the response, and repeat the request for the hosts that lack the image.
/// `Idempotency-Key` is ignored, because a repetition changes nothing on hosts that have the file.
#[utoipa::path(post, path = "/images/{image}", params(ImportQuery), request_body(content = inline(FileBody), content_type = "application/octet-stream"), responses((status = 200, body = ImageChangeView)))]
async fn import_image(
    call: Call,
    At(name): At<String>,
    Params(query): Params<ImportQuery>,
    file: FileBody,
) -> Answer<ImageChangeView> {
    let upload = Upload::new(name.clone(), query, file)?;
    let messages = Box::pin(unfold(upload, Upload::step));
    let imported = message(crate::api::import_image(&call.api, call.with(messages))).await?;
    outcome(name, imported)
}

/// Import an image from a URL to all hosts that are up
///
/// The controller downloads the file and answers when the hosts have stored it, as for an upload. Closing the connection
/// cancels the import. `Idempotency-Key` is ignored.
#[utoipa::path(post, path = "/images/{image}/from-url", request_body = UrlImport, responses((status = 200, body = ImageChangeView)))]
async fn import_image_from_url(
    State(rest): State<Rest>,
    call: Call,
    At(name): At<String>,
    Input(source): Input<UrlImport>,
) -> Answer<ImageChangeView> {
    let imported = call
        .api
        .import_from_url(&rest.downloads, &call.caller, &name, source)
        .await;
    let imported = imported.map_err(|fault| RestError::from(fault).rename_field("cdrom", "url"))?;
    outcome(name, imported)
}

/// Whether the request is for [`import_image_from_url`].
pub(super) fn is_url_import(request: &Request) -> bool {
    let route = request.extensions().get::<MatchedPath>();
    route.is_some_and(|route| route.as_str().ends_with("/from-url"))
}

/// Converts an import's result to the response. Returns an error if the import failed on every host.
fn outcome(name: String, imported: ImportImageResponse) -> Answer<ImageChangeView> {
    if imported.hosts.iter().all(|host| host.failure.is_some())
        && let Some(host) = imported.hosts.first()
        && let Some(failure) = &host.failure
    {
        let message = format!("{}: {}", host.host, failure.message);
        return Err(ApiError::reported(&failure.code, message).into());
    }
    Ok(Json(ImageChangeView::new(name, imported.hosts, imported.down)))
}

/// Turns a body into the messages of an import. It reads only as fast as the hosts accept data.
struct Upload {
    /// The import's first message; `None` once it has been sent.
    first: Option<ImportImageRequest>,
    file: FileBody,
    hasher: blake3::Hasher,
    expected: Option<blake3::Hash>,
}

impl Upload {
    fn new(name: String, query: ImportQuery, file: FileBody) -> Result<Self, RestError> {
        let parse = |text: String| {
            blake3::Hash::from_hex(&text).map_err(|_| {
                let message = format!("invalid blake3 {text:?}, expected 64 hexadecimal digits");
                RestError::invalid("blake3", message)
            })
        };
        let expected = query.blake3.map(parse).transpose()?;
        let first = ImportImageRequest {
            name,
            replace: query.replace,
            blake3: expected.map(|digest| digest.to_string()).unwrap_or_default(),
            ..ImportImageRequest::default()
        };
        Ok(Self {
            first: Some(first),
            file,
            hasher: blake3::Hasher::new(),
            expected,
        })
    }

    /// Step function for `unfold`. The import stops reading at an error, or at the message with `finished`.
    async fn step(mut self) -> Option<(Result<ImportImageRequest, Status>, Self)> {
        let next = self.next_message().await;
        Some((next, self))
    }

    async fn next_message(&mut self) -> Result<ImportImageRequest, Status> {
        if let Some(first) = self.first.take() {
            return Ok(first);
        }
        let data = self.file.read(Api::IMAGE_PIECE_BYTES_MAX).await?;
        if !data.is_empty() {
            self.hasher.update(&data);
            return Ok(ImportImageRequest {
                data,
                ..ImportImageRequest::default()
            });
        }
        let digest = self.hasher.finalize();
        if let Some(expected) = self.expected.filter(|expected| *expected != digest) {
            let message = format!("the image has BLAKE3 digest {digest}, expected {expected}");
            let fault = ApiError::new(Code::DigestMismatch, message);
            return Err(fault.field("blake3").into());
        }
        Ok(ImportImageRequest {
            finished: true,
            bytes: self.file.size_bytes(),
            blake3: digest.to_string(),
            ..ImportImageRequest::default()
        })
    }
}

/// Delete an image from all hosts
#[utoipa::path(delete, path = "/images/{image}", responses((status = 200, body = ImageChangeView)))]
async fn delete_image(call: Call, At(name): At<String>, _: Input<Nothing>) -> Answer<ImageChangeView> {
    let request = DeleteImageRequest {
        name: name.clone(),
        request_id: call.id(),
    };
    let hosts = message(call.api.delete_image(call.with(request))).await?.hosts;
    Ok(Json(ImageChangeView::new(name, hosts, Vec::new())))
}
