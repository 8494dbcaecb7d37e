//! Handlers that list firewall policies, report their status and explain their verdicts.

use std::time::Instant;

use drover_proto::ApiError;
use drover_proto::v1::{
    ExplainFirewallRequest, FirewallExplanation, ListFirewallPoliciesRequest, ListFirewallPoliciesResponse,
    ListFirewallStatusRequest, ListFirewallStatusResponse,
};
use drover_state::{FirewallReader, State};

use crate::api::Shared;
use crate::api::auth::access::Reader;

pub(crate) fn list(
    api: &Shared,
    _: &ListFirewallPoliciesRequest,
    reader: &Reader,
) -> Result<ListFirewallPoliciesResponse, ApiError> {
    let state = api.consensus.read(State::clone);
    let policies = FirewallReader::new(&state, &reader.permissions).policies();
    Ok(ListFirewallPoliciesResponse { policies })
}

pub(crate) fn status(
    api: &Shared,
    asked: &ListFirewallStatusRequest,
    reader: &Reader,
) -> Result<ListFirewallStatusResponse, ApiError> {
    let (state, now) = (api.consensus.read(State::clone), Instant::now());
    let vms = FirewallReader::new(&state, &reader.permissions)
        .status(asked, |vm| api.memory.loads.firewall.of(vm, now))?;
    Ok(ListFirewallStatusResponse { vms })
}

pub(crate) fn explain(
    api: &Shared,
    asked: &ExplainFirewallRequest,
    reader: &Reader,
) -> Result<FirewallExplanation, ApiError> {
    let state = api.consensus.read(State::clone);
    FirewallReader::new(&state, &reader.permissions).explain(asked)
}
