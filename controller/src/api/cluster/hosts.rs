//! Hosts for clients, with what their VMs use.

use drover_proto::v1::{
    BalancePlan, DrainHostRequest, DrainPlan, GetHostRequest, Host, ListHostsRequest, ListHostsResponse,
    PlanBalanceRequest,
};
use drover_proto::{ApiError, Code};

use crate::api::Shared;
use crate::api::calls::shown::{name_of, not_found, with_usage};

pub(crate) fn list(api: &Shared, _: &ListHostsRequest) -> Result<ListHostsResponse, ApiError> {
    let hosts = api.consensus.read(|state| {
        let usages = state.usages();
        let used = |host: &Host| usages.get(name_of(host)).copied().unwrap_or_default();
        state
            .hosts()
            .map(|host| with_usage(api, host, used(host)))
            .collect()
    });
    Ok(ListHostsResponse { hosts })
}

pub(crate) fn get(api: &Shared, request: &GetHostRequest) -> Result<Host, ApiError> {
    let name = request.name.as_str();
    let host = api.consensus.read(|state| {
        let used = state.usages().get(name).copied().unwrap_or_default();
        state.host(name).map(|host| with_usage(api, host, used))
    });
    let missing = "no host of this name is registered";
    host.ok_or_else(|| not_found(Code::HostNotFound, "name", name, missing))
}

/// Plans on a copy of the state, because planning is slow and must not block others.
pub(crate) fn plan_drain(api: &Shared, request: &DrainHostRequest) -> Result<DrainPlan, ApiError> {
    drover_state::drain::plan(&api.consensus.read(Clone::clone), &request.name)
}

/// Plans on a copy of the state, like [`plan_drain`].
pub(crate) fn plan_balance(api: &Shared, _: &PlanBalanceRequest) -> Result<BalancePlan, ApiError> {
    let state = api.consensus.read(Clone::clone);
    Ok(drover_state::balance::plan(&state, api.consensus.now_ms(&state)))
}
