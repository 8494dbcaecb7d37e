//! Routes for the BMCs through which the cluster powers off lost hosts.

use drover_proto::v1::SetHostBmcRequest;
use drover_proto::v1::controller_server::Controller;
use drover_views::HostView;
use serde::Deserialize;
use utoipa::ToSchema;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::Rest;
use super::error::RestError;
use super::request::{Answer, At, Call, Input, Nothing, answer};

pub(super) fn routes() -> OpenApiRouter<Rest> {
    OpenApiRouter::new().routes(routes!(set_host_bmc, remove_host_bmc))
}

/// The address and the credentials of a Redfish BMC.
// No `Debug`: it contains a password.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct NewBmc {
    /// URL of the BMC, `https://ADDRESS`, optionally with the path of one of its systems.
    url: String,
    /// Name of a user of the BMC.
    user: String,
    /// Password of the BMC user. Responses never include it.
    #[schema(write_only)]
    password: String,
    /// Certificate of the BMC or of its CA, in PEM. Required for `https`.
    certificate: Option<String>,
    /// Whether to use the BMC although its UUID or serial number differs from the host's. Default: false.
    accept_identity: Option<bool>,
}

/// Set the BMC that powers a host off when it is lost
///
/// The request is refused if the BMC does not respond, or controls another machine.
#[utoipa::path(post, path = "/hosts/{host}/bmc", request_body = NewBmc, responses((status = 200, body = HostView)))]
async fn set_host_bmc(call: Call, At(name): At<String>, Input(bmc): Input<NewBmc>) -> Answer<HostView> {
    if bmc.url.is_empty() {
        let message = "url is empty, expected https://ADDRESS; use DELETE to remove the BMC";
        return Err(RestError::invalid("url", message));
    }
    let request = SetHostBmcRequest {
        request_id: call.id(),
        name,
        url: bmc.url,
        user: bmc.user,
        password: bmc.password,
        certificate: bmc.certificate.unwrap_or_default(),
        accept_identity: bmc.accept_identity.unwrap_or_default(),
        ..SetHostBmcRequest::default()
    };
    answer(call.api.set_host_bmc(call.with(request))).await
}

/// Remove the BMC of a host
#[utoipa::path(delete, path = "/hosts/{host}/bmc", responses((status = 200, body = HostView)))]
async fn remove_host_bmc(call: Call, At(name): At<String>, _: Input<Nothing>) -> Answer<HostView> {
    let request = SetHostBmcRequest {
        request_id: call.id(),
        name,
        ..SetHostBmcRequest::default()
    };
    answer(call.api.set_host_bmc(call.with(request))).await
}
