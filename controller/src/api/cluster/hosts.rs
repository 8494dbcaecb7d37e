//! Handlers that return hosts with their VMs' resource usage.

use std::time::Instant;

use drover_proto::v1::{
    BalancePlan, DrainHostRequest, DrainPlan, GetHostRequest, Host, ListHostsRequest, ListHostsResponse,
    PlanBalanceRequest,
};
use drover_proto::{ApiError, Code};

use crate::api::Shared;
use crate::api::calls::on_leader::Call;
use crate::api::calls::shown::{not_found, with_usage};
use crate::api::ceph::drain_obstacle;
use crate::status::hosts::Hosts;

pub(crate) fn list(api: &Shared, _: &ListHostsRequest) -> Result<ListHostsResponse, ApiError> {
    let hosts = api.consensus.read(|state| {
        let (hosts, all) = (Hosts::new(state), state.hosts_with_usage());
        all.into_iter()
            .map(|(host, used)| with_usage(api, state, &hosts, host, used))
            .collect()
    });
    Ok(ListHostsResponse { hosts })
}

pub(crate) fn get(api: &Shared, request: &GetHostRequest) -> Result<Host, ApiError> {
    let name = request.name.as_str();
    let host = api.consensus.read(|state| {
        let used = state.usage(name);
        state
            .host(name)
            .map(|host| with_usage(api, state, &Hosts::new(state), host, used))
    });
    let missing = "no host of this name is registered";
    host.ok_or_else(|| not_found(Code::HostNotFound, "name", name, missing))
}

pub(crate) async fn plan_drain(call: Call, request: DrainHostRequest) -> Result<DrainPlan, ApiError> {
    call.linearize().await?;
    let api = &call.api;
    let moves = || {
        let state = api.consensus.read(Clone::clone);
        drover_state::drain::plan_as(&state, &request.name, request.with_data).map(|plan| DrainPlan {
            side_effects: drover_state::drain_side_effects(&state, &request, &plan),
            ..plan
        })
    };
    let mut plan = api.overload.read(&call.caller.audit_name(), moves).await?;
    if !request.ignore_ceph {
        plan.ceph_obstacle = drain_obstacle(&call, &request.name).await?;
    }
    Ok(plan)
}

pub(crate) fn plan_balance(api: &Shared, _: &PlanBalanceRequest) -> Result<BalancePlan, ApiError> {
    let state = api.consensus.read(Clone::clone);
    let cpu = api.memory.loads.cpu_uses(&state, Instant::now());
    Ok(drover_state::balance::plan(
        &state,
        cpu,
        api.consensus.now_ms(&state),
    ))
}
