//! Routes for the trash.

use drover_proto::trash::entry_number;
use drover_proto::v1::controller_server::Controller;
use drover_proto::v1::{EmptyTrashRequest, ListTrashRequest, RestoreFromTrashRequest, TrashEntry};
use drover_views::{TrashChangeView, TrashEntryView};
use serde::Deserialize;
use utoipa::ToSchema;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::Rest;
use super::list::{ListQuery, Page, ascending, list_query};
use super::request::{Answer, At, Call, Input, Nothing, Params, answer, message};

pub(super) fn routes() -> OpenApiRouter<Rest> {
    OpenApiRouter::new()
        .routes(routes!(list_trash))
        .routes(routes!(empty_trash))
        .routes(routes!(delete_trash_entry))
        .routes(routes!(restore_from_trash))
}

list_query! { TrashQuery of "trash" {} }

/// List the trash, oldest entries first
///
/// A team sees only its own entries.
#[utoipa::path(get, path = "/trash", params(TrashQuery), responses((status = 200, body = Page<TrashEntryView>)))]
async fn list_trash(call: Call, Params(query): Params<TrashQuery>) -> Answer<Page<TrashEntryView>> {
    let request = ListTrashRequest {
        allow_stale: query.allow_stale(),
    };
    let all = message(call.api.list_trash(call.with(request))).await?;
    let key = |entry: &TrashEntry| ascending(entry_number(&entry.id).unwrap_or_default());
    query.part().answer(all.entries, key)
}

/// Delete all entries of the trash with their data
///
/// A team deletes only its own entries.
// Not `DELETE /trash`, which a script with an empty variable for the entry could send by mistake.
#[utoipa::path(post, path = "/empty-trash", responses((status = 200, body = TrashChangeView)))]
async fn empty_trash(call: Call, _: Input<Nothing>) -> Answer<TrashChangeView> {
    empty(call, String::new()).await
}

/// Delete an entry of the trash with its data
///
/// A name instead of an ID deletes all entries with that name.
#[utoipa::path(delete, path = "/trash/{entry}", responses((status = 200, body = TrashChangeView)))]
async fn delete_trash_entry(call: Call, At(name): At<String>, _: Input<Nothing>) -> Answer<TrashChangeView> {
    empty(call, name).await
}

async fn empty(call: Call, name: String) -> Answer<TrashChangeView> {
    let request_id = call.id();
    answer(
        call.api
            .empty_trash(call.with(EmptyTrashRequest { request_id, name })),
    )
    .await
}

/// Options of a restore from the trash.
#[derive(Debug, Default, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
struct TrashRestoration {
    /// Name of the restored VM or volume. Default: its previous name.
    new_name: Option<String>,
}

/// Restore an entry of the trash
///
/// A VM comes back stopped, with its deleted volumes. A replaced disk changes places with its volume's current data.
/// A name instead of an ID means the newest VM with that name, or else the newest entry.
#[utoipa::path(post, path = "/trash/{entry}/restore", request_body = Option<TrashRestoration>, responses((status = 200, body = TrashChangeView)))]
async fn restore_from_trash(
    call: Call,
    At(name): At<String>,
    Input(how): Input<TrashRestoration>,
) -> Answer<TrashChangeView> {
    let request = RestoreFromTrashRequest {
        request_id: call.id(),
        name,
        new_name: how.new_name.unwrap_or_default(),
    };
    answer(call.api.restore_from_trash(call.with(request))).await
}
