//! Routes for the cluster and its certificate authority, settings, shutdown and policy.

use axum::Json;
use axum::response::IntoResponse;
use drover_proto::v1::controller_server::Controller;
use drover_proto::v1::{
    self, GetClusterRequest, PlanBalanceRequest, SetAuthorityRequest, SetPolicyRequest, StepDownRequest,
};
use drover_proto::{ApiError, Code, feature_hold};
use drover_state::Revised;
use drover_views::requests::MigrationPolicyChange;
use drover_views::{BalanceMoveView, ClusterView, PolicyView, WitnessMode};
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::Rest;
use super::error::RestError;
use super::etag::{Tagged, tagged};
use super::list::Page;
use super::request::{Answer, Call, Input, Nothing, Params, answer, message};

pub(super) fn routes() -> OpenApiRouter<Rest> {
    OpenApiRouter::new()
        .routes(routes!(get_cluster))
        .routes(routes!(step_down))
        .routes(routes!(change_settings))
        .routes(routes!(change_feature_level))
        .routes(routes!(shutdown_cluster))
        .routes(routes!(start_cluster))
        .routes(routes!(set_authority))
        .routes(routes!(export_authority))
        .routes(routes!(get_policy, change_policy))
        .routes(routes!(plan_balance))
}

#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct ClusterQuery {
    /// Also compute `no_spare`: whether all VMs could restart after host failures. This takes longer.
    #[serde(default)]
    #[param(required = false)]
    spare: bool,
}

/// Show the controllers, the settings and the policy
#[utoipa::path(get, path = "/cluster", params(ClusterQuery), responses((status = 200, body = ClusterView)))]
async fn get_cluster(call: Call, Params(query): Params<ClusterQuery>) -> Answer<ClusterView> {
    let request = GetClusterRequest {
        allow_stale: false,
        with_spare: query.spare,
    };
    answer(call.api.get_cluster(call.with(request))).await
}

/// Hand the leadership over to another controller
#[utoipa::path(post, path = "/cluster/step-down", responses((status = 200, body = ClusterView)))]
async fn step_down(call: Call, _: Input<Nothing>) -> Answer<ClusterView> {
    let request_id = call.id();
    answer(call.api.step_down(call.with(StepDownRequest { request_id }))).await
}

/// Changes to the settings of the cluster. Absent fields stay unchanged.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"start_delay_ms": 30000}))]
struct SettingsChange {
    /// Time for which highly available guests run without contact to the controllers and the witnesses, in milliseconds:
    /// 2000 to 30000. Below 3500, or three times `heartbeat_ms`, all hosts need witnesses. A longer lease delays failover.
    lease_ms: Option<u64>,
    /// Delay between the starts of VMs of different priorities after a power cut or a cluster shutdown, in
    /// milliseconds; at most 3600000.
    start_delay_ms: Option<u64>,
    /// Whether teams may use, and so read, images that are not published to them.
    team_images: Option<bool>,
    /// Time for which entries stay in the trash, in milliseconds; at most 365 days. It also applies to existing entries, and
    /// 0 turns the trash off.
    trash_retention_ms: Option<u64>,
    /// Changes to the migration policy of the cluster; null resets all its fields.
    #[serde(default, deserialize_with = "MigrationPolicyChange::null_as_reset")]
    migration_policy: Option<MigrationPolicyChange>,
    /// Time after which an unreachable host that witnesses still hear is fenced, in milliseconds: 10000 to 86400000, or
    /// 0 for never. Fencing restarts the host's highly available VMs on other hosts, even if their guests are healthy.
    fence_after_ms: Option<u64>,
    /// New selection of the witnesses.
    witnesses: Option<NewWitnessChoice>,
}

/// A selection of the witnesses.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct NewWitnessChoice {
    /// Rule by which the witnesses are selected; `inherited` is refused.
    mode: WitnessMode,
    /// Names of one, three or five hosts. Only for the mode `named`.
    hosts: Option<Vec<String>>,
}

/// Change the lease, the witnesses, the automatic fence, the start delay, the trash, the migration policy or teams' images
#[utoipa::path(patch, path = "/cluster/settings", request_body = SettingsChange, responses((status = 200, body = ClusterView)))]
async fn change_settings(call: Call, Input(change): Input<SettingsChange>) -> Answer<ClusterView> {
    let request = v1::UpdateSettingsRequest {
        request_id: call.id(),
        lease_ms: change.lease_ms,
        start_delay_ms: change.start_delay_ms,
        team_images: change.team_images,
        trash_retention_ms: change.trash_retention_ms,
        migration_policy: change.migration_policy.map(v1::MigrationPolicyChange::from),
        fence_after_ms: change.fence_after_ms,
        witnesses: change.witnesses.map(|choice| v1::WitnessChoice {
            mode: v1::WitnessMode::from(choice.mode).into(),
            hosts: choice.hosts.unwrap_or_default(),
        }),
    };
    answer(call.api.update_settings(call.with(request))).await
}

/// A request to hold or release the feature level.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct FeatureLevelChange {
    /// Keep the current level, so that an upgrade can be rolled back. If false, the level rises when all controllers
    /// support a higher one, which cannot be undone.
    held: bool,
}

/// Hold the feature level, or let it rise
#[utoipa::path(patch, path = "/cluster/feature-level", request_body = FeatureLevelChange, responses((status = 200, body = ClusterView)))]
async fn change_feature_level(call: Call, Input(change): Input<FeatureLevelChange>) -> Answer<ClusterView> {
    let (api, id) = (&call.api, call.id());
    let (changed, unchanged) = match change.held {
        true => (
            api.create_user(call.with(feature_hold::hold(id))),
            Code::UserExists,
        ),
        false => (
            api.delete_user(call.with(feature_hold::release(id))),
            Code::UserNotFound,
        ),
    };
    if let Err(status) = changed.await
        && ApiError::from(&status).code != unchanged
    {
        return Err(status.into());
    }
    answer(api.get_cluster(call.with(GetClusterRequest::default()))).await
}

/// The options of a cluster shutdown.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct ClusterShutdown {
    /// Time that each guest has to shut down before its VM is stopped, in milliseconds; from 1 to a day. Default:
    /// 3 minutes, or the timeout of the shutdown in progress.
    force_after_ms: Option<u64>,
}

/// Shut all guests down, the lowest priority first
///
/// The request returns immediately. The machines can be powered off when the cluster's `shutdown.phase` is `stopped`.
/// The same VMs start again after the hosts have rebooted.
#[utoipa::path(post, path = "/cluster/shutdown", request_body = Option<ClusterShutdown>, responses((status = 200, body = ClusterView)))]
async fn shutdown_cluster(call: Call, Input(how): Input<ClusterShutdown>) -> Answer<ClusterView> {
    // Reject 0, because the gRPC API would treat it as the default.
    if how.force_after_ms == Some(0) {
        let message = "force_after_ms is 0; give a larger value, or omit the key";
        return Err(RestError::invalid("force_after_ms", message));
    }
    let request = v1::ShutdownClusterRequest {
        request_id: call.id(),
        force_after_ms: how.force_after_ms.unwrap_or_default(),
    };
    answer(call.api.shutdown_cluster(call.with(request))).await
}

/// End a cluster shutdown without rebooting the hosts, and start its VMs again
#[utoipa::path(post, path = "/cluster/start", responses((status = 200, body = ClusterView)))]
async fn start_cluster(call: Call, _: Input<Nothing>) -> Answer<ClusterView> {
    let request_id = call.id();
    answer(
        call.api
            .start_cluster(call.with(v1::StartClusterRequest { request_id })),
    )
    .await
}

/// The certificate authority (CA) of the cluster, as `ctl ca` stores it.
// No `Debug`: it contains a private key.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct NewAuthority {
    /// Certificate of the CA, followed by those of its predecessors, in PEM: the file `ca.pem`.
    certificate: String,
    /// Certificates of the CA that its predecessors have signed, in PEM: the file `ca-chain.pem`. Absent for the first CA.
    chain: Option<String>,
    /// Private key of the CA, in PEM: the file `ca.key`. Only an export and cluster backups return it.
    #[schema(write_only)]
    key: String,
}

/// Give the cluster's CA, or its successor, to the controllers
///
/// The controllers then renew the certificates of all hosts and controllers.
#[utoipa::path(post, path = "/cluster/authority", request_body = NewAuthority, responses((status = 200, body = ClusterView)))]
async fn set_authority(call: Call, Input(new): Input<NewAuthority>) -> Answer<ClusterView> {
    let authority = v1::Authority {
        certificate: new.certificate,
        chain: new.chain.unwrap_or_default(),
        key: new.key,
        // The leader fills in `key_id`.
        key_id: Vec::new(),
    };
    let request = SetAuthorityRequest {
        request_id: call.id(),
        authority: Some(authority),
    };
    answer(call.api.set_authority(call.with(request))).await
}

/// The certificate authority (CA) of the cluster with its private key, as `ctl ca` stores it.
// No `Debug`: it contains a private key.
#[derive(Serialize, ToSchema)]
struct ExportedAuthority {
    /// Certificate of the CA, followed by those of its predecessors, in PEM: the file `ca.pem`.
    certificate: String,
    /// Certificates of the CA that its predecessors have signed, in PEM: the file `ca-chain.pem`; null for the first CA.
    chain: Option<String>,
    /// Private key of the CA, in PEM: the file `ca.key`. Anyone who has it can administer the cluster.
    key: String,
}

/// Export the cluster's CA with its private key
///
/// With these files, `ctl ca issue` issues certificates, and `ctl ca renew` replaces the CA. The audit log records the export.
#[utoipa::path(post, path = "/cluster/authority/export", responses((status = 200, body = ExportedAuthority)))]
async fn export_authority(call: Call, _: Input<Nothing>) -> Answer<ExportedAuthority> {
    let ca = message(
        call.api
            .export_authority(call.with(v1::ExportAuthorityRequest {})),
    )
    .await?;
    Ok(Json(ExportedAuthority {
        certificate: ca.certificate,
        chain: Some(ca.chain).filter(|chain| !chain.is_empty()),
        key: ca.key,
    }))
}

/// Show the placement policy
#[utoipa::path(get, path = "/cluster/policy", responses((status = 200, body = PolicyView, headers(("ETag" = String, description = "Revision, for `If-Match`")))))]
async fn get_policy(call: Call) -> Result<impl IntoResponse, RestError> {
    let cluster = message(call.api.get_cluster(call.with(GetClusterRequest::default()))).await?;
    let revision = cluster.policy.unwrap_or_default().revision();
    Ok(tagged(&revision, ClusterView::from(cluster).policy))
}

/// Changes to the placement policy. Absent fields stay unchanged.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"failures_to_tolerate": 1, "enforce": true}))]
struct PolicyChange {
    /// Number of host failures after which all VMs should be able to restart, at most 16.
    failures_to_tolerate: Option<u32>,
    /// Refuse starts, resizes and drains that would violate `failures_to_tolerate`.
    enforce: Option<bool>,
    /// Balance the load of the hosts automatically.
    balance: Option<bool>,
}

/// Change the placement policy
#[utoipa::path(patch, path = "/cluster/policy", request_body = PolicyChange, responses((status = 200, body = ClusterView, headers(("ETag" = String, description = "Revision, for `If-Match`")))))]
async fn change_policy(
    call: Call,
    Input(change): Input<PolicyChange>,
) -> Result<Tagged<ClusterView>, RestError> {
    let change = v1::PolicyChange {
        failures_to_tolerate: change.failures_to_tolerate,
        enforce: change.enforce,
        balance: change.balance,
    };
    let request = SetPolicyRequest {
        request_id: call.id(),
        change: Some(change),
        ..SetPolicyRequest::default()
    };
    let cluster = message(call.api.set_policy(call.with(request))).await?;
    Ok(tagged(
        &cluster.policy.unwrap_or_default().revision(),
        cluster.into(),
    ))
}

/// Show the migrations that would best balance the load of the hosts
///
/// No VM is migrated. The response has only one page, which is empty if no migration would improve the balance.
#[utoipa::path(get, path = "/cluster/balance-plan", responses((status = 200, body = Page<BalanceMoveView>)))]
async fn plan_balance(call: Call) -> Answer<Page<BalanceMoveView>> {
    let plan = message(call.api.plan_balance(call.with(PlanBalanceRequest {}))).await?;
    Ok(Json(Page {
        items: plan.moves.into_iter().map(BalanceMoveView::from).collect(),
        next_page: None,
    }))
}
