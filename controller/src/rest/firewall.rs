//! Routes for firewall policies.

use axum::Json;
use drover_proto::v1::controller_server::Controller;
use drover_proto::v1::{
    DeleteFirewallPolicyRequest, ExplainFirewallRequest, FirewallPolicy, ListFirewallPoliciesRequest,
    ListFirewallStatusRequest,
};
use drover_proto::{ApiError, Code, rpc};
use drover_views::requests::{FirewallPolicyReplacement, NewFirewallPolicy};
use drover_views::{FirewallExplanationView, FirewallPolicyView, FirewallStatusView};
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
        .routes(routes!(list_firewall_policies, create_firewall_policy))
        .routes(routes!(get_firewall_policy, delete_firewall_policy))
        .routes(routes!(replace_firewall_policy))
        .routes(routes!(list_firewall_status))
        .routes(routes!(explain_firewall))
}

list_query! { PolicyQuery of "firewall-policies" {} }

/// List the firewall policies
#[utoipa::path(get, path = "/firewall-policies", params(PolicyQuery), responses((status = 200, body = Page<FirewallPolicyView>)))]
async fn list_firewall_policies(
    call: Call,
    Params(query): Params<PolicyQuery>,
) -> Answer<Page<FirewallPolicyView>> {
    let all = policies(&call, query.allow_stale()).await?;
    query.part().answer(all, |policy| policy.name.clone())
}

/// Show a firewall policy
#[utoipa::path(get, path = "/firewall-policies/{firewall}", responses((status = 200, body = FirewallPolicyView)))]
async fn get_firewall_policy(call: Call, At(name): At<String>) -> Answer<FirewallPolicyView> {
    let mut all = policies(&call, false).await?.into_iter();
    let policy = all.find(|policy| policy.name == name).ok_or_else(|| {
        let message = format!("firewall policy {name:?} not found");
        ApiError::new(Code::FirewallPolicyNotFound, message).field("name")
    })?;
    Ok(Json(policy.into()))
}

async fn policies(call: &Call, allow_stale: bool) -> Result<Vec<FirewallPolicy>, RestError> {
    let request = call.with(ListFirewallPoliciesRequest { allow_stale });
    Ok(message(call.api.list_firewall_policies(request)).await?.policies)
}

/// Create a firewall policy
#[utoipa::path(post, path = "/firewall-policies", request_body = NewFirewallPolicy, responses((status = 200, body = FirewallPolicyView)))]
async fn create_firewall_policy(
    call: Call,
    Input(new): Input<NewFirewallPolicy>,
) -> Answer<FirewallPolicyView> {
    let request = call.change::<rpc::CreateFirewallPolicy>(new.into());
    answer(call.api.create_firewall_policy(request)).await
}

/// Replace the selector and all rules of a firewall policy
///
/// Existing connections that the new rules do not allow are dropped.
#[utoipa::path(post, path = "/firewall-policies/{firewall}/replace", request_body = FirewallPolicyReplacement, responses((status = 200, body = FirewallPolicyView)))]
async fn replace_firewall_policy(
    call: Call,
    At(name): At<String>,
    Input(new): Input<FirewallPolicyReplacement>,
) -> Answer<FirewallPolicyView> {
    let request = call.change::<rpc::SetFirewallPolicy>(new.request(name));
    answer(call.api.set_firewall_policy(request)).await
}

/// Delete a firewall policy
#[utoipa::path(delete, path = "/firewall-policies/{firewall}", responses((status = 200, body = FirewallPolicyView)))]
async fn delete_firewall_policy(
    call: Call,
    At(name): At<String>,
    _: Input<Nothing>,
) -> Answer<FirewallPolicyView> {
    let request_id = call.id();
    let request = DeleteFirewallPolicyRequest { request_id, name };
    answer(call.api.delete_firewall_policy(call.with(request))).await
}

list_query! { StatusQuery of "firewall-status" {
    /// List only the VMs of this policy.
    policy: Option<String>,
    /// List only this VM.
    vm: Option<String>,
} }

/// List the VMs that have firewall policies, with their dropped packets
#[utoipa::path(get, path = "/firewall-status", params(StatusQuery), responses((status = 200, body = Page<FirewallStatusView>)))]
async fn list_firewall_status(
    call: Call,
    Params(query): Params<StatusQuery>,
) -> Answer<Page<FirewallStatusView>> {
    let request = ListFirewallStatusRequest {
        policy: query.policy.clone().unwrap_or_default(),
        vm: query.vm.clone().unwrap_or_default(),
    };
    let all = message(call.api.list_firewall_status(call.with(request))).await?;
    query.part().answer(all.vms, |status| status.vm.clone())
}

#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct ExplainQuery {
    /// Name of the VM that opens the connection, an IP address, or `connect` for `ctl vm connect --tcp`.
    from: String,
    /// Name of the VM or host that accepts or forwards the connection, or an IP address.
    to: String,
    /// One port or protocol, such as `tcp/5432` or `icmp`.
    service: String,
}

/// Explain whether the firewall policies allow a connection
#[utoipa::path(get, path = "/firewall-explanation", params(ExplainQuery), responses((status = 200, body = FirewallExplanationView)))]
async fn explain_firewall(
    call: Call,
    Params(query): Params<ExplainQuery>,
) -> Answer<FirewallExplanationView> {
    let ExplainQuery { from, to, service } = query;
    let request = ExplainFirewallRequest { from, to, service };
    answer(call.api.explain_firewall(call.with(request))).await
}
