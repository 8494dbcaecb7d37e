//! Routes for what is published to teams.

use drover_proto::rpc;
use drover_proto::v1::controller_server::Controller;
use drover_proto::v1::{ListPublicationsRequest, WithdrawPublicationRequest};
use drover_views::requests::NewPublication;
use drover_views::{ChoicesView, PublicationKind, PublicationView};
use serde::Deserialize;
use utoipa::IntoParams;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::Rest;
use super::error::RestError;
use super::list::{ListQuery, Page, list_query};
use super::request::{Answer, At, Call, Input, Nothing, Params, answer, message};

pub(super) fn routes() -> OpenApiRouter<Rest> {
    OpenApiRouter::new()
        .routes(routes!(list_publications, publish))
        .routes(routes!(withdraw_publication))
        .routes(routes!(get_choices))
}

list_query! { PublicationQuery of "publications" {} }

/// List the templates, images and networks that are published to teams
///
/// A team sees only what is published to it.
#[utoipa::path(get, path = "/publications", params(PublicationQuery), responses((status = 200, body = Page<PublicationView>)))]
async fn list_publications(
    call: Call,
    Params(query): Params<PublicationQuery>,
) -> Answer<Page<PublicationView>> {
    let request = ListPublicationsRequest {
        allow_stale: query.allow_stale(),
    };
    let all = message(call.api.list_publications(call.with(request))).await?;
    query.part().answer(all.publications, |one| one.subject.clone())
}

/// Publish a template, image or network to teams
///
/// The teams can read all data on the disks of a template, and in an image.
#[utoipa::path(post, path = "/publications", request_body = NewPublication, responses((status = 200, body = PublicationView)))]
async fn publish(call: Call, Input(new): Input<NewPublication>) -> Answer<PublicationView> {
    let request = call.change::<rpc::Publish>(new.into());
    let published: Answer<PublicationView> = answer(call.api.publish(request)).await;
    published.map_err(|error| error.rename_field("subject", "name"))
}

#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct WithdrawQuery {
    /// Label of the team that loses the object. Default: all teams.
    team: Option<String>,
}

/// Withdraw a publication
///
/// The answer has the teams that remain. Existing clones, volumes and NICs stay.
#[utoipa::path(delete, path = "/publications/{kind}/{object}", params(WithdrawQuery), responses((status = 200, body = PublicationView)))]
async fn withdraw_publication(
    call: Call,
    At((kind, object)): At<(PublicationKind, String)>,
    Params(query): Params<WithdrawQuery>,
    _: Input<Nothing>,
) -> Answer<PublicationView> {
    if query.team.as_deref() == Some("") {
        let message = "team is empty; give a label, or omit it to withdraw from all teams";
        return Err(RestError::invalid("team", message));
    }
    let request = WithdrawPublicationRequest {
        request_id: call.id(),
        subject: kind.subject(&object),
        team: query.team.unwrap_or_default(),
    };
    answer(call.api.withdraw_publication(call.with(request))).await
}

/// List the names of the networks and pools that the caller may use
#[utoipa::path(get, path = "/choices", responses((status = 200, body = ChoicesView)))]
async fn get_choices(call: Call) -> Answer<ChoicesView> {
    let request = ListPublicationsRequest { allow_stale: true };
    answer(call.api.list_publications(call.with(request))).await
}
