//! Routes for team quotas.

use drover_proto::rpc;
use drover_proto::v1::controller_server::Controller;
use drover_proto::v1::{DeleteQuotaRequest, ListQuotasRequest};
use drover_views::QuotaView;
use drover_views::requests::QuotaChange;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::Rest;
use super::list::{ListQuery, Page, list_query};
use super::request::{Answer, At, Call, Input, Nothing, Params, answer, message};

pub(super) fn routes() -> OpenApiRouter<Rest> {
    OpenApiRouter::new()
        .routes(routes!(list_quotas, set_quota))
        .routes(routes!(delete_quota))
}

list_query! { QuotaQuery of "quotas" {} }

/// List the quotas with their usage
///
/// A team sees only its own quota.
#[utoipa::path(get, path = "/quotas", params(QuotaQuery), responses((status = 200, body = Page<QuotaView>)))]
async fn list_quotas(call: Call, Params(query): Params<QuotaQuery>) -> Answer<Page<QuotaView>> {
    let allow_stale = query.allow_stale();
    let all = message(call.api.list_quotas(call.with(ListQuotasRequest { allow_stale }))).await?;
    query.part().answer(all.quotas, |quota| quota.label.clone())
}

/// Create a quota or change its limits
///
/// A limit below the current usage only prevents growth.
#[utoipa::path(post, path = "/quotas", request_body = QuotaChange, responses((status = 200, body = QuotaView)))]
async fn set_quota(call: Call, Input(change): Input<QuotaChange>) -> Answer<QuotaView> {
    let request = call.change::<rpc::SetQuota>(change.into_request()?);
    answer(call.api.set_quota(request)).await
}

/// Delete a quota
#[utoipa::path(delete, path = "/quotas/{label}", responses((status = 200, body = QuotaView)))]
async fn delete_quota(call: Call, At(label): At<String>, _: Input<Nothing>) -> Answer<QuotaView> {
    let request = DeleteQuotaRequest {
        request_id: call.id(),
        label,
    };
    answer(call.api.delete_quota(call.with(request))).await
}
