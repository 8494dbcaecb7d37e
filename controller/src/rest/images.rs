//! Images. They are imported by `ctl image import`.

use axum::Json;
use drover_proto::v1::controller_server::Controller;
use drover_proto::v1::{DeleteImageRequest, ListHostsRequest};
use drover_views::{HostView, ImageChangeView, ImageOnHostView, ImageView};
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::Rest;
use super::list::{ListQuery, Page, list_query};
use super::request::{Answer, At, Call, Input, Nothing, Params, message};

pub(super) fn routes() -> OpenApiRouter<Rest> {
    OpenApiRouter::new()
        .routes(routes!(list_images))
        .routes(routes!(delete_image))
}

list_query! { ImageQuery of "images" {} }

/// List the images with the hosts that have them
#[utoipa::path(get, path = "/images", params(ImageQuery), responses((status = 200, body = Page<ImageView>)))]
async fn list_images(call: Call, Params(query): Params<ImageQuery>) -> Answer<Page<ImageView>> {
    let request = ListHostsRequest {
        allow_stale: query.allow_stale(),
    };
    let hosts = message(call.api.list_hosts(call.with(request))).await?.hosts;
    let hosts: Vec<_> = hosts.into_iter().map(HostView::from).collect();
    let key = |image: &ImageView| format!("{} {}", image.image.name, image.image.blake3);
    Ok(Json(query.part().of(
        ImageView::of_hosts(&hosts),
        key,
        |image| image,
    )?))
}

/// Delete an image from all hosts
#[utoipa::path(delete, path = "/images/{image}", responses((status = 200, body = ImageChangeView)))]
async fn delete_image(call: Call, At(name): At<String>, _: Input<Nothing>) -> Answer<ImageChangeView> {
    let request = DeleteImageRequest {
        name: name.clone(),
        request_id: call.id(),
    };
    let hosts = message(call.api.delete_image(call.with(request))).await?.hosts;
    Ok(Json(ImageChangeView {
        name,
        hosts: hosts.into_iter().map(ImageOnHostView::from).collect(),
        down: Vec::new(),
    }))
}
