//! Routes for notification targets and silences.

use drover_proto::rpc;
use drover_proto::v1::controller_server::Controller;
use drover_proto::v1::{
    ListNotifyTargetsRequest, ListSilencesRequest, NotifyTargetStatus, RemoveNotifyTargetRequest, Silence,
    TestNotifyTargetRequest,
};
use drover_views::requests::{NewSilence, NotifyTargetSettings, silence_deletion};
use drover_views::{DeletedSilencesView, NotifyTargetView, SilenceView};
use serde::Deserialize;
use utoipa::IntoParams;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::Rest;
use super::list::{ListQuery, Page, list_query};
use super::request::{Answer, At, Call, Input, Nothing, Params, answer, message};

pub(super) fn routes() -> OpenApiRouter<Rest> {
    OpenApiRouter::new()
        .routes(routes!(list_notify_targets))
        .routes(routes!(
            add_notify_target,
            change_notify_target,
            remove_notify_target
        ))
        .routes(routes!(test_notify_target))
        .routes(routes!(list_silences, set_silence, delete_silences))
}

list_query! { NotifyTargetQuery of "notify-targets" {} }

/// List the notification targets
#[utoipa::path(get, path = "/notify-targets", params(NotifyTargetQuery), responses((status = 200, body = Page<NotifyTargetView>)))]
async fn list_notify_targets(
    call: Call,
    Params(query): Params<NotifyTargetQuery>,
) -> Answer<Page<NotifyTargetView>> {
    let allow_stale = query.allow_stale();
    let all = message(
        call.api
            .list_notify_targets(call.with(ListNotifyTargetsRequest { allow_stale })),
    )
    .await?;
    let name = |status: &NotifyTargetStatus| {
        status
            .target
            .as_ref()
            .map(|target| target.name.clone())
            .unwrap_or_default()
    };
    query.part().answer(all.targets, name)
}

/// Add a notification target
///
/// The leader first sends a test message, or a heartbeat. If that fails, the error `notify_failed` has the server's reason, and
/// nothing is stored.
#[utoipa::path(post, path = "/notify-targets/{target}", request_body = NotifyTargetSettings, responses((status = 200, body = NotifyTargetView)))]
async fn add_notify_target(
    call: Call,
    At(name): At<String>,
    Input(settings): Input<NotifyTargetSettings>,
) -> Answer<NotifyTargetView> {
    let request = call.change::<rpc::SetNotifyTarget>(settings.create(name));
    answer(call.api.set_notify_target(request)).await
}

/// Change the settings or the credentials of a notification target
///
/// The leader first tests the new settings, as for a new target, unless `skip_test` is set or only the severity changes.
#[utoipa::path(patch, path = "/notify-targets/{target}", request_body = NotifyTargetSettings, responses((status = 200, body = NotifyTargetView)))]
async fn change_notify_target(
    call: Call,
    At(name): At<String>,
    Input(settings): Input<NotifyTargetSettings>,
) -> Answer<NotifyTargetView> {
    let request = call.change::<rpc::SetNotifyTarget>(settings.change(name));
    answer(call.api.set_notify_target(request)).await
}

/// Remove a notification target
#[utoipa::path(delete, path = "/notify-targets/{target}", responses((status = 200, body = NotifyTargetView)))]
async fn remove_notify_target(
    call: Call,
    At(name): At<String>,
    _: Input<Nothing>,
) -> Answer<NotifyTargetView> {
    let request_id = call.id();
    let request = RemoveNotifyTargetRequest { request_id, name };
    answer(call.api.remove_notify_target(call.with(request))).await
}

/// Send a test message, or a heartbeat, to a notification target
///
/// The error `notify_failed` has the server's reason. The test can take 20 seconds.
#[utoipa::path(post, path = "/notify-targets/{target}/test", responses((status = 200, body = NotifyTargetView)))]
async fn test_notify_target(call: Call, At(name): At<String>, _: Input<Nothing>) -> Answer<NotifyTargetView> {
    let request = call.with(TestNotifyTargetRequest { name });
    answer(call.api.test_notify_target(request)).await
}

list_query! { SilenceQuery of "silences" {} }

/// List the silences that have not expired
#[utoipa::path(get, path = "/silences", params(SilenceQuery), responses((status = 200, body = Page<SilenceView>)))]
async fn list_silences(call: Call, Params(query): Params<SilenceQuery>) -> Answer<Page<SilenceView>> {
    let allow_stale = query.allow_stale();
    let all = message(
        call.api
            .list_silences(call.with(ListSilencesRequest { allow_stale })),
    )
    .await?;
    let key = |silence: &Silence| format!("{} {}", silence.subject, silence.kind);
    query.part().answer(all.silences, key)
}

/// Silence the problems of a subject
///
/// They stay in the list of problems, but are not sent.
#[utoipa::path(post, path = "/silences", request_body = NewSilence, responses((status = 200, body = SilenceView)))]
async fn set_silence(call: Call, Input(silence): Input<NewSilence>) -> Answer<SilenceView> {
    let request = call.change::<rpc::SetSilence>(silence.into());
    answer(call.api.set_silence(request)).await
}

#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct SilenceSelection {
    /// Subject of the silences, such as `host/host3`.
    subject: String,
    /// End only the silence of this kind; `all` selects the one for all kinds. Default: every silence of the subject.
    kind: Option<String>,
}

/// End the silences of a subject
#[utoipa::path(delete, path = "/silences", params(SilenceSelection), responses((status = 200, body = DeletedSilencesView)))]
async fn delete_silences(
    call: Call,
    Params(selection): Params<SilenceSelection>,
    _: Input<Nothing>,
) -> Answer<DeletedSilencesView> {
    let request = call.change::<rpc::DeleteSilences>(silence_deletion(selection.subject, selection.kind));
    answer(call.api.delete_silences(request)).await
}
