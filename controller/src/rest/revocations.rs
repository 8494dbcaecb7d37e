//! Routes for certificate revocations.

use drover_proto::v1::controller_server::Controller;
use drover_proto::v1::{ListRevocationsRequest, RevokeCertificatesRequest};
use drover_views::RevocationView;
use serde::Deserialize;
use utoipa::ToSchema;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::Rest;
use super::list::{ListQuery, Page, list_query};
use super::request::{Answer, Call, Input, Params, answer, message};

pub(super) fn routes() -> OpenApiRouter<Rest> {
    OpenApiRouter::new().routes(routes!(list_revocations, revoke_certificates))
}

list_query! { RevocationQuery of "revocations" {} }

/// List the revoked certificates
#[utoipa::path(get, path = "/revocations", params(RevocationQuery), responses((status = 200, body = Page<RevocationView>)))]
async fn list_revocations(
    call: Call,
    Params(query): Params<RevocationQuery>,
) -> Answer<Page<RevocationView>> {
    let allow_stale = query.allow_stale();
    let all = message(
        call.api
            .list_revocations(call.with(ListRevocationsRequest { allow_stale })),
    )
    .await?;
    query
        .part()
        .answer(all.revocations, |entry| entry.subject.clone())
}

/// The certificates to revoke. Exactly one field must be set.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"subject": "user/ada"}))]
struct NewRevocation {
    /// `user/NAME`, `monitor/NAME` or `controller/NAME`: all certificates issued so far, except a member's current one.
    /// `ca`: all certificates of CAs that were replaced.
    subject: Option<String>,
    /// One certificate of a user or monitor, in PEM.
    certificate: Option<String>,
}

/// Revoke certificates
///
/// This cannot be undone. It is refused if a controller or a host uses one of the certificates.
#[utoipa::path(post, path = "/revocations", request_body = NewRevocation, responses((status = 200, body = RevocationView)))]
async fn revoke_certificates(call: Call, Input(new): Input<NewRevocation>) -> Answer<RevocationView> {
    let request = RevokeCertificatesRequest {
        request_id: call.id(),
        subject: new.subject.unwrap_or_default(),
        certificate: new.certificate.unwrap_or_default(),
    };
    answer(call.api.revoke_certificates(call.with(request))).await
}
