//! Routes for networks.

use axum::Json;
use axum::response::IntoResponse;
use drover_proto::v1::controller_server::Controller;
use drover_proto::v1::{
    DeleteNetworkRequest, ListHostsRequest, ListNetworksRequest, ListPortForwardsRequest, Network,
    PublishedPort, RemovePortForwardRequest,
};
use drover_proto::{ApiError, Code, rpc};
use drover_state::Revised;
use drover_views::requests::{NetworkChange, NewNetwork, NewPortForward};
use drover_views::{NetworkView, PortProtocol, PublishedPortView};
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::Rest;
use super::error::RestError;
use super::etag::{Tagged, tagged};
use super::list::{ListQuery, Page, list_query};
use super::request::{Answer, At, Call, Input, Nothing, Params, answer, message};

pub(super) fn routes() -> OpenApiRouter<Rest> {
    OpenApiRouter::new()
        .routes(routes!(list_networks, create_network))
        .routes(routes!(get_network, change_network, delete_network))
        .routes(routes!(list_port_forwards))
        .routes(routes!(add_port_forward))
        .routes(routes!(remove_port_forward))
}

list_query! { NetworkQuery of "networks" {} }

/// List the networks
#[utoipa::path(get, path = "/networks", params(NetworkQuery), responses((status = 200, body = Page<NetworkView>)))]
async fn list_networks(call: Call, Params(query): Params<NetworkQuery>) -> Answer<Page<NetworkView>> {
    let (networks, view) = networks(&call, query.allow_stale()).await?;
    let page = query
        .part()
        .of(networks, |network: &Network| network.name.clone(), view)?;
    Ok(Json(page))
}

/// Show a network
#[utoipa::path(get, path = "/networks/{network}", responses((status = 200, body = NetworkView, headers(("ETag" = String, description = "Revision, for `If-Match`")))))]
async fn get_network(call: Call, At(name): At<String>) -> Result<impl IntoResponse, RestError> {
    let (networks, view) = networks(&call, false).await?;
    let found = networks.into_iter().find(|network| network.name == name);
    let network = found.ok_or_else(|| {
        ApiError::new(Code::NetworkNotFound, format!("network {name:?} not found")).field("network")
    })?;
    Ok(tagged(&network.revision(), view(network)))
}

/// Returns the visible networks and a function that converts a network to its view.
async fn networks(
    call: &Call,
    allow_stale: bool,
) -> Result<(Vec<Network>, impl Fn(Network) -> NetworkView + use<>), RestError> {
    let request = ListNetworksRequest { allow_stale };
    let networks = message(call.api.list_networks(call.with(request)))
        .await?
        .networks;
    let hosts = match call
        .api
        .list_hosts(call.with(ListHostsRequest { allow_stale }))
        .await
    {
        // A user whose roles are limited to some VMs sees no hosts.
        Err(status) if ApiError::from(&status).code == Code::Denied => Vec::new(),
        answer => answer?.into_inner().hosts,
    };
    let view = NetworkView::with_problems(&networks, hosts);
    Ok((networks, view))
}

/// Create a network
#[utoipa::path(post, path = "/networks", request_body = NewNetwork, responses((status = 200, body = NetworkView)))]
async fn create_network(call: Call, Input(new): Input<NewNetwork>) -> Answer<NetworkView> {
    let request = call.change::<rpc::CreateNetwork>(new.into());
    answer(call.api.create_network(request)).await
}

/// Change a network
#[utoipa::path(patch, path = "/networks/{network}", request_body = NetworkChange, responses((status = 200, body = NetworkView, headers(("ETag" = String, description = "Revision, for `If-Match`")))))]
async fn change_network(
    call: Call,
    At(name): At<String>,
    Input(change): Input<NetworkChange>,
) -> Result<Tagged<NetworkView>, RestError> {
    let request = call.change::<rpc::SetNetwork>(change.request(name));
    let network = message(call.api.set_network(request)).await?;
    Ok(tagged(&network.revision(), network.into()))
}

/// Delete a network
#[utoipa::path(delete, path = "/networks/{network}", responses((status = 200, body = NetworkView)))]
async fn delete_network(call: Call, At(name): At<String>, _: Input<Nothing>) -> Answer<NetworkView> {
    let request = DeleteNetworkRequest {
        request_id: call.id(),
        name,
    };
    answer(call.api.delete_network(call.with(request))).await
}

list_query! { ForwardQuery of "forwards" {} }

/// List the port forwards to the VMs that the caller may see
#[utoipa::path(get, path = "/forwards", params(ForwardQuery), responses((status = 200, body = Page<PublishedPortView>)))]
async fn list_port_forwards(
    call: Call,
    Params(query): Params<ForwardQuery>,
) -> Answer<Page<PublishedPortView>> {
    let request = ListPortForwardsRequest {
        allow_stale: query.allow_stale(),
    };
    let all = message(call.api.list_port_forwards(call.with(request))).await?;
    query.part().answer(all.forwards, |published: &PublishedPort| {
        let forward = published.forward.as_ref();
        let (port, udp) = forward.map_or((0, false), |forward| (forward.port, forward.udp));
        format!("{} {port:05} {udp}", published.network)
    })
}

/// Forward a port of a NAT network's gateway host to a VM
#[utoipa::path(post, path = "/networks/{network}/forwards", request_body = NewPortForward, responses((status = 200, body = NetworkView)))]
async fn add_port_forward(
    call: Call,
    At(network): At<String>,
    Input(new): Input<NewPortForward>,
) -> Answer<NetworkView> {
    let request = call.change::<rpc::AddPortForward>(new.request(network));
    answer(call.api.add_port_forward(request)).await
}

/// Remove a port forward, and end its connections
#[utoipa::path(delete, path = "/networks/{network}/forwards/{protocol}/{port}", responses((status = 200, body = NetworkView)))]
async fn remove_port_forward(
    call: Call,
    At((network, protocol, port)): At<(String, PortProtocol, u32)>,
    _: Input<Nothing>,
) -> Answer<NetworkView> {
    let request = RemovePortForwardRequest {
        request_id: call.id(),
        network,
        udp: protocol == PortProtocol::Udp,
        port,
    };
    answer(call.api.remove_port_forward(call.with(request))).await
}
