//! Handlers for networks: the lists of networks and port forwards, validation of options that `apply` cannot check, and
//! findings for `ctl host check`.

use drover_proto::v1::command::Kind;
use drover_proto::v1::{
    AddPortForwardRequest, CreateNetwork, CreateNetworkRequest, HostCheck, HostSpec, ListNetworksRequest,
    ListNetworksResponse, ListPortForwardsRequest, ListPortForwardsResponse, Network, PortForward, Role,
    SetNetworkRequest,
};
use drover_proto::{ApiError, Code};
use drover_state::access::list_publications;
use drover_state::levels::ISOLATED_NETWORKS;
use drover_state::{State, port_in_use};

use crate::api::Shared;
use crate::api::auth::access::Reader;
use crate::api::auth::visible::Visible;
use crate::api::calls::on_leader::Call;

/// A team gets the networks in which it may create NICs, without the VMs and port forwards of others.
pub(crate) fn list(
    api: &Shared,
    _: &ListNetworksRequest,
    reader: &Reader,
) -> Result<ListNetworksResponse, ApiError> {
    // Compute on a copy, to avoid holding the state lock.
    let state = api.consensus.read(State::clone);
    let mut networks = state.networks_with_users();
    if !reader.permissions.may(Role::Viewer, None) {
        let usable = list_publications(&state, &reader.permissions).networks;
        let visible = Visible::new(&state, &reader.permissions);
        networks.retain(|network| usable.contains(&network.name));
        for network in &mut networks {
            network.vms.retain(|vm| visible.has_vm_named(vm));
            network
                .forwards
                .retain(|forward| visible.has_vm_named(&forward.vm));
        }
    }
    Ok(ListNetworksResponse { networks })
}

pub(crate) fn list_forwards(
    api: &Shared,
    _: &ListPortForwardsRequest,
    reader: &Reader,
) -> Result<ListPortForwardsResponse, ApiError> {
    let forwards = api.consensus.read(|state| {
        let visible = Visible::new(state, &reader.permissions);
        state.published_ports(|vm| visible.has_vm_named(vm))
    });
    Ok(ListPortForwardsResponse { forwards })
}

/// Creates a network. The log gets the resolved isolation, so that entries without it keep their meaning.
pub(crate) async fn create(call: Call, asked: CreateNetworkRequest) -> Result<Network, ApiError> {
    let CreateNetworkRequest {
        request_id,
        mut network,
        no_isolate,
    } = asked;
    if let Some(network) = &mut network {
        if no_isolate && network.isolate {
            let message = "no_isolate and network.isolate are both true; leave one of them out";
            return Err(ApiError::new(Code::InvalidArgument, message).field("no_isolate"));
        }
        let level = call.api.consensus.read(State::feature_level);
        network.isolate |= network.nat && !no_isolate && level >= ISOLATED_NETWORKS;
    }
    let create = Kind::CreateNetwork(CreateNetwork { network });
    call.change(&request_id, create).await
}

pub(crate) async fn add_forward(call: Call, mut asked: AddPortForwardRequest) -> Result<Network, ApiError> {
    let network = call
        .api
        .consensus
        .read(|state| state.network(&asked.network).cloned());
    if network.is_some_and(|network| network.nat && network.floating_address.is_empty()) {
        check_controller_ports(&call, asked.forward.as_slice(), "forward.port")?;
    }
    let id = std::mem::take(&mut asked.request_id);
    call.change(&id, Kind::AddPortForward(asked)).await
}

pub(crate) async fn set(call: Call, mut asked: SetNetworkRequest) -> Result<Network, ApiError> {
    if asked.floating_address.as_deref() == Some("") {
        let network = call
            .api
            .consensus
            .read(|state| state.network(&asked.name).cloned());
        check_controller_ports(&call, &network.unwrap_or_default().forwards, "floating_address")?;
    }
    let id = std::mem::take(&mut asked.request_id);
    call.change(&id, Kind::SetNetwork(asked)).await
}

/// Rejects forwards of controller ports, since the state knows only the default ports. The leader does not know the
/// other controllers' `api_listen`, but a gateway never forwards a port on which its host listens.
fn check_controller_ports(call: &Call, forwards: &[PortForward], field: &str) -> Result<(), ApiError> {
    let members = call.api.consensus.status().members;
    let api_port = call.api.api_addr.get().map(|addr| u32::from(addr.port()));
    let is_taken = |port: u32| {
        api_port == Some(port)
            || members
                .iter()
                .any(|member| member.addr.ends_with(&format!(":{port}")))
    };
    match forwards
        .iter()
        .find(|forward| !forward.udp && is_taken(forward.port))
    {
        Some(forward) => Err(port_in_use(forward, "the controllers").field(field)),
        None => Ok(()),
    }
}

/// Network checks for one host. Only the gateway host reports a network, so checking all hosts lists it once.
pub(super) fn checks(state: &State, host: &HostSpec) -> Vec<HostCheck> {
    let can_isolate = state.feature_level() >= drover_state::levels::NETWORK_OPTIONS;
    let served = state
        .networks()
        .filter(|network| network.gateway_host == host.name);
    served.filter(|_| can_isolate).filter_map(isolation).collect()
}

fn isolation(network: &Network) -> Option<HostCheck> {
    let name = &network.name;
    (!network.isolate).then(|| {
        let message = format!("guests in the NAT network {name} can reach hosts, controllers and storage");
        HostCheck::warning("isolation", message, format!("ctl network set {name} --isolate"))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn isolation_check_warns_if_a_network_is_not_isolated() {
        let remedy = |isolate| {
            isolation(&Network {
                name: "nat0".into(),
                isolate,
                ..Network::default()
            })
            .map(|check| check.remedy)
        };
        assert_eq!(remedy(false).unwrap(), "ctl network set nat0 --isolate");
        assert_eq!(remedy(true), None);
    }
}
