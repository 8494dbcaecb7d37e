//! Hosts, and emptying them for maintenance.

use axum::Json;
use axum::response::IntoResponse;
use drover_proto::v1::controller_server::Controller;
use drover_proto::v1::{
    AbortDrainRequest, CheckHostRequest, ConfirmHostOffRequest, CordonHostRequest, DrainHostRequest,
    GetHostRequest, Host, ListHostsRequest, OnStuck, ReleaseHostRequest, RemoveHostRequest,
    RestoreHostRequest, SetHostLabelsRequest, UncordonHostRequest,
};
use drover_state::Revised;
use drover_views::{DrainPlanView, HostChecksView, HostView};
use serde::Deserialize;
use utoipa::ToSchema;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::Rest;
use super::error::RestError;
use super::labels::LabelChange;
use super::list::{ListQuery, Page, list_query};
use super::request::{Answer, At, Call, Input, Nothing, Params, answer, message, tagged};

pub(super) fn routes() -> OpenApiRouter<Rest> {
    OpenApiRouter::new()
        .routes(routes!(list_hosts))
        .routes(routes!(get_host, change_host, remove_host))
        .routes(routes!(check_host))
        .routes(routes!(cordon_host))
        .routes(routes!(uncordon_host))
        .routes(routes!(drain_host))
        .routes(routes!(plan_drain))
        .routes(routes!(abort_drain))
        .routes(routes!(restore_host))
        .routes(routes!(confirm_host_off))
        .routes(routes!(release_host))
}

list_query! { HostQuery of "hosts" {
    /// Only hosts with this label, `rack=a`.
    label: Option<String>,
} }

/// List the hosts
#[utoipa::path(get, path = "/hosts", params(HostQuery), responses((status = 200, body = Page<HostView>)))]
async fn list_hosts(call: Call, Params(query): Params<HostQuery>) -> Answer<Page<HostView>> {
    let request = ListHostsRequest {
        allow_stale: query.allow_stale(),
    };
    let mut hosts = message(call.api.list_hosts(call.with(request))).await?.hosts;
    hosts.retain(|host| {
        query
            .label
            .as_ref()
            .is_none_or(|label| host.labels.contains(label))
    });
    let name = |host: &Host| {
        host.spec
            .as_ref()
            .map(|spec| spec.name.clone())
            .unwrap_or_default()
    };
    Ok(Json(query.part().of(hosts, name, HostView::from)?))
}

/// Show a host
#[utoipa::path(get, path = "/hosts/{host}", responses((status = 200, body = HostView, headers(("ETag" = String)))))]
async fn get_host(call: Call, At(name): At<String>) -> Result<impl IntoResponse, RestError> {
    let request = GetHostRequest {
        name,
        allow_stale: false,
    };
    let host = message(call.api.get_host(call.with(request))).await?;
    Ok(tagged(&host.revision(), HostView::from(host)))
}

/// Check a host for what is wrong or slow
///
/// Takes a few seconds if other hosts cannot reach it.
#[utoipa::path(get, path = "/hosts/{host}/checks", responses((status = 200, body = HostChecksView)))]
async fn check_host(call: Call, At(name): At<String>) -> Answer<HostChecksView> {
    answer(call.api.check_host(call.with(CheckHostRequest { name }))).await
}

/// What to change of a host.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct HostChange {
    /// Labels to set; null removes one.
    labels: LabelChange,
}

/// Change the labels of a host
#[utoipa::path(patch, path = "/hosts/{host}", request_body = HostChange, responses((status = 200, body = HostView)))]
async fn change_host(call: Call, At(name): At<String>, Input(change): Input<HostChange>) -> Answer<HostView> {
    let (set, remove) = change.labels.split();
    let request = SetHostLabelsRequest {
        request_id: call.id(),
        name,
        set,
        remove,
    };
    answer(call.api.set_host_labels(call.with(request))).await
}

/// Remove a host without VMs for good
#[utoipa::path(delete, path = "/hosts/{host}", responses((status = 200, body = HostView)))]
async fn remove_host(call: Call, At(name): At<String>, _: Input<Nothing>) -> Answer<HostView> {
    let request_id = call.id();
    answer(
        call.api
            .remove_host(call.with(RemoveHostRequest { request_id, name })),
    )
    .await
}

/// Why a host is to get no VMs.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct Cordon {
    reason: Option<String>,
}

/// Place no more VMs on a host
#[utoipa::path(post, path = "/hosts/{host}/cordon", request_body = Option<Cordon>, responses((status = 200, body = HostView)))]
async fn cordon_host(call: Call, At(name): At<String>, Input(cordon): Input<Cordon>) -> Answer<HostView> {
    let request = CordonHostRequest {
        request_id: call.id(),
        name,
        reason: cordon.reason.unwrap_or_default(),
    };
    answer(call.api.cordon_host(call.with(request))).await
}

/// Place VMs on a host again
#[utoipa::path(post, path = "/hosts/{host}/uncordon", responses((status = 200, body = HostView)))]
async fn uncordon_host(call: Call, At(name): At<String>, _: Input<Nothing>) -> Answer<HostView> {
    let request_id = call.id();
    answer(
        call.api
            .uncordon_host(call.with(UncordonHostRequest { request_id, name })),
    )
    .await
}

/// What becomes of a VM that cannot be migrated.
#[derive(Clone, Copy, Debug, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
enum Stuck {
    /// The drain fails when all others have moved.
    Fail,
    /// It is tried again until the deadline.
    Wait,
    /// Its guest is shut down.
    Stop,
}

impl From<Stuck> for OnStuck {
    fn from(stuck: Stuck) -> Self {
        match stuck {
            Stuck::Fail => Self::Fail,
            Stuck::Wait => Self::Wait,
            Stuck::Stop => Self::Stop,
        }
    }
}

/// How to drain a host.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"reason": "new disks", "on_stuck": "wait"}))]
struct Drain {
    reason: Option<String>,
    /// How long it may take, at most a week; absent: half an hour.
    deadline_ms: Option<u64>,
    /// Absent: `fail`.
    on_stuck: Option<Stuck>,
}

/// Migrate all VMs away from a host
///
/// The answer comes at once. The host is safe to reboot when its `drain.phase` is `empty`.
#[utoipa::path(post, path = "/hosts/{host}/drain", request_body = Option<Drain>, responses((status = 200, body = HostView)))]
async fn drain_host(call: Call, At(name): At<String>, Input(drain): Input<Drain>) -> Answer<HostView> {
    let request = DrainHostRequest {
        request_id: call.id(),
        name,
        reason: drain.reason.unwrap_or_default(),
        within_ms: drain.deadline_ms.unwrap_or_default(),
        on_stuck: drain.on_stuck.map(OnStuck::from).unwrap_or_default().into(),
    };
    answer(call.api.drain_host(call.with(request))).await
}

/// Show what a drain would do
#[utoipa::path(get, path = "/hosts/{host}/drain-plan", responses((status = 200, body = DrainPlanView)))]
async fn plan_drain(call: Call, At(name): At<String>) -> Answer<DrainPlanView> {
    let request = DrainHostRequest {
        name,
        ..DrainHostRequest::default()
    };
    answer(call.api.plan_drain(call.with(request))).await
}

/// Stop draining a host; VMs that have moved stay where they are
#[utoipa::path(post, path = "/hosts/{host}/abort-drain", responses((status = 200, body = HostView)))]
async fn abort_drain(call: Call, At(name): At<String>, _: Input<Nothing>) -> Answer<HostView> {
    let request_id = call.id();
    answer(
        call.api
            .abort_drain(call.with(AbortDrainRequest { request_id, name })),
    )
    .await
}

/// Which VMs come back.
#[derive(Debug, Default, Deserialize, ToSchema)]
#[serde(deny_unknown_fields, default)]
struct Return {
    /// Only these VMs; empty: all that had moved.
    only: Vec<String>,
    /// No VM.
    none: bool,
}

/// Place VMs on a host again, and migrate back those that a drain moved away
#[utoipa::path(post, path = "/hosts/{host}/restore", request_body = Option<Return>, responses((status = 200, body = HostView)))]
async fn restore_host(call: Call, At(name): At<String>, Input(vms): Input<Return>) -> Answer<HostView> {
    let request = RestoreHostRequest {
        request_id: call.id(),
        name,
        only: vms.only,
        none: vms.none,
    };
    answer(call.api.restore_host(call.with(request))).await
}

/// Confirm that a lost host is off, so that its VMs may start elsewhere
///
/// If it is not off, they run twice and destroy their disks.
#[utoipa::path(post, path = "/hosts/{host}/confirm-off", responses((status = 200, body = HostView)))]
async fn confirm_host_off(call: Call, At(name): At<String>, _: Input<Nothing>) -> Answer<HostView> {
    let request_id = call.id();
    answer(
        call.api
            .confirm_host_off(call.with(ConfirmHostOffRequest { request_id, name })),
    )
    .await
}

/// End the quarantine of a host
#[utoipa::path(post, path = "/hosts/{host}/release", responses((status = 200, body = HostView)))]
async fn release_host(call: Call, At(name): At<String>, _: Input<Nothing>) -> Answer<HostView> {
    let request_id = call.id();
    answer(
        call.api
            .release_host(call.with(ReleaseHostRequest { request_id, name })),
    )
    .await
}
