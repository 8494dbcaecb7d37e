//! The controllers of the cluster. `GET /cluster` lists them.

use drover_proto::v1::controller_server::Controller;
use drover_proto::v1::{AddControllerRequest, MoveControllerRequest, RemoveControllerRequest};
use drover_views::ClusterView;
use serde::Deserialize;
use utoipa::ToSchema;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::Rest;
use super::request::{Answer, At, Call, Input, Nothing, answer};

pub(super) fn routes() -> OpenApiRouter<Rest> {
    OpenApiRouter::new()
        .routes(routes!(add_controller))
        .routes(routes!(move_controller, remove_controller))
}

/// A new controller.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct NewController {
    /// Name in the controller's certificate.
    name: String,
    /// Address at which the other controllers reach the new one, as `ip:port`.
    addr: String,
    /// Name of the controller to remove once the new controller is a voter; may equal `name`. Default: none.
    replaces: Option<String>,
}

/// Add a controller, or replace one
///
/// The controller joins when it starts with an empty `data_dir`. Until then its role is `awaited`.
#[utoipa::path(post, path = "/controllers", request_body = NewController, responses((status = 200, body = ClusterView)))]
async fn add_controller(call: Call, Input(new): Input<NewController>) -> Answer<ClusterView> {
    let request = AddControllerRequest {
        request_id: call.id(),
        name: new.name,
        addr: new.addr,
        replaces: new.replaces.unwrap_or_default(),
        // The leader fills in `members_to` and `replaces_id`.
        members_to: 0,
        replaces_id: 0,
    };
    answer(call.api.add_controller(call.with(request))).await
}

/// Changes to a controller.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct ControllerChange {
    /// New address of the controller, as `ip:port`.
    addr: String,
}

/// Change the address of a controller
#[utoipa::path(patch, path = "/controllers/{controller}", request_body = ControllerChange, responses((status = 200, body = ClusterView)))]
async fn move_controller(
    call: Call,
    At(name): At<String>,
    Input(ControllerChange { addr }): Input<ControllerChange>,
) -> Answer<ClusterView> {
    let request = MoveControllerRequest {
        request_id: call.id(),
        name,
        addr,
    };
    answer(call.api.move_controller(call.with(request))).await
}

/// Remove a controller from the cluster
#[utoipa::path(delete, path = "/controllers/{controller}", responses((status = 200, body = ClusterView)))]
async fn remove_controller(call: Call, At(name): At<String>, _: Input<Nothing>) -> Answer<ClusterView> {
    let request_id = call.id();
    let request = RemoveControllerRequest { request_id, name };
    answer(call.api.remove_controller(call.with(request))).await
}
