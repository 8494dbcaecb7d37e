//! Networks.

use std::collections::BTreeSet;

use axum::Json;
use axum::response::IntoResponse;
use drover_proto::v1::controller_server::Controller;
use drover_proto::v1::{
    self, CreateNetworkRequest, DeleteNetworkRequest, Host, ListHostsRequest, ListNetworksRequest, Network,
    SetNetworkRequest, TextList,
};
use drover_proto::{ApiError, Code};
use drover_state::Revised;
use drover_views::{NetworkKind, NetworkView};
use serde::Deserialize;
use utoipa::ToSchema;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::Rest;
use super::error::RestError;
use super::list::{ListQuery, Page, list_query};
use super::request::{Answer, At, Call, Input, Nothing, Params, answer, message, present, tagged};

pub(super) fn routes() -> OpenApiRouter<Rest> {
    OpenApiRouter::new()
        .routes(routes!(list_networks, create_network))
        .routes(routes!(get_network, change_network, delete_network))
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

/// All networks, and how users see one of them.
async fn networks(
    call: &Call,
    allow_stale: bool,
) -> Result<(Vec<Network>, impl Fn(Network) -> NetworkView + use<>), RestError> {
    let request = ListNetworksRequest { allow_stale };
    let networks = message(call.api.list_networks(call.with(request)))
        .await?
        .networks;
    let hosts = message(call.api.list_hosts(call.with(ListHostsRequest { allow_stale })))
        .await?
        .hosts;
    let names = networks
        .iter()
        .flat_map(|network| [&network.name, &network.trunk]);
    let known: BTreeSet<String> = names.cloned().chain(["vxlan".to_owned()]).collect();
    let view = move |network: Network| with_problems(NetworkView::from(network), &hosts, &known);
    Ok((networks, view))
}

/// Adds what hosts say is wrong with the network there.
fn with_problems(mut view: NetworkView, hosts: &[Host], known: &BTreeSet<String>) -> NetworkView {
    for spec in hosts.iter().filter_map(|host| host.spec.as_ref()) {
        view.note(&spec.name, &spec.networking, known);
        view.note_nat(&spec.name, &spec.nat);
    }
    view
}

/// A new network.
#[derive(Debug, Default, Deserialize, ToSchema)]
#[serde(deny_unknown_fields, default)]
#[schema(example = json!({"name": "lan", "nat": true}))]
struct NewNetwork {
    /// Name of the network: 1 to 63 lower-case letters, digits and inner hyphens.
    #[schema(required = true)]
    name: String,
    /// Kind of the network. Default: `vxlan` with `nat`, otherwise `bridge`.
    kind: Option<NetworkKind>,
    /// VXLAN network identifier, 1 to 16777215. Required for the kind `vxlan`, except with `nat`, where the cluster can
    /// choose one.
    vni: Option<u32>,
    /// UDP port of the VXLAN tunnels. Default: 4789.
    port: Option<u32>,
    /// IPv4 subnet from which VMs get addresses, such as `10.1.0.0/24`. Default: a free subnet with `nat`, otherwise
    /// none.
    subnet: Option<String>,
    /// IPv4 address of the gateway, which is never assigned to a VM. Default: the first host address of the subnet.
    gateway: Option<String>,
    /// Maximum transmission unit, in bytes; 576 to 9000. Default: 1500; for the kind `vxlan`, what the
    /// tunnels of the hosts carry, typically 1450.
    mtu: Option<u32>,
    /// Allow VMs to send with any source address.
    allow_spoofing: bool,
    /// Part of the subnet from which VMs get addresses, such as `10.1.0.100-10.1.0.199`. Default: the whole subnet.
    range: Option<String>,
    /// Addresses and address ranges that are never assigned to a VM.
    excluded: Vec<String>,
    /// IP addresses of the DNS servers for VMs.
    dns: Vec<String>,
    /// Name of the host network that carries this network as a VLAN. Requires `vlan`.
    trunk: Option<String>,
    /// VLAN ID, 1 to 4094. Requires `trunk`.
    vlan: Option<u32>,
    /// Allow VMs to send frames with VLAN tags.
    allow_vlan_tags: bool,
    /// Allow VMs to answer DHCP requests.
    allow_dhcp_server: bool,
    /// Let VMs reach external networks through NAT on one of the hosts, and get their addresses by DHCP.
    nat: bool,
}

impl From<NewNetwork> for Network {
    fn from(new: NewNetwork) -> Self {
        let kind = match new.kind {
            Some(kind) => kind,
            None if new.nat => NetworkKind::Vxlan,
            None => NetworkKind::Bridge,
        };
        Self {
            name: new.name,
            kind: v1::NetworkKind::from(kind).into(),
            vni: new.vni.unwrap_or_default(),
            port: new.port.unwrap_or_default(),
            subnet: new.subnet.unwrap_or_default(),
            gateway: new.gateway.unwrap_or_default(),
            mtu: new.mtu.unwrap_or_default(),
            allow_spoofing: new.allow_spoofing,
            range: new.range.unwrap_or_default(),
            excluded: new.excluded,
            dns: new.dns,
            trunk: new.trunk.unwrap_or_default(),
            vlan: new.vlan.unwrap_or_default(),
            allow_vlan_tags: new.allow_vlan_tags,
            allow_dhcp_server: new.allow_dhcp_server,
            nat: new.nat,
            ..Self::default()
        }
    }
}

/// Create a network
#[utoipa::path(post, path = "/networks", request_body = NewNetwork, responses((status = 200, body = NetworkView)))]
async fn create_network(call: Call, Input(new): Input<NewNetwork>) -> Answer<NetworkView> {
    let request = CreateNetworkRequest {
        request_id: call.id(),
        network: Some(new.into()),
    };
    answer(call.api.create_network(call.with(request))).await
}

/// Changes to the address assignment of a network. Absent fields stay unchanged, and VMs keep their addresses.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct NetworkChange {
    /// Part of the subnet from which VMs get addresses, such as `10.1.0.100-10.1.0.199`; null selects the whole subnet.
    #[serde(default, deserialize_with = "present")]
    #[schema(value_type = Option<String>)]
    range: Option<Option<String>>,
    /// Addresses and address ranges that are never assigned to a VM. Replaces the current list.
    excluded: Option<Vec<String>>,
    /// IP addresses of the DNS servers for VMs that are created later. Replaces the current list.
    dns: Option<Vec<String>>,
}

/// Change the address assignment of a network
#[utoipa::path(patch, path = "/networks/{network}", request_body = NetworkChange, responses((status = 200, body = NetworkView)))]
async fn change_network(
    call: Call,
    At(name): At<String>,
    Input(change): Input<NetworkChange>,
) -> Answer<NetworkView> {
    let list = |values: Vec<String>| TextList { values };
    let request = SetNetworkRequest {
        request_id: call.id(),
        name,
        range: change.range.map(Option::unwrap_or_default),
        excluded: change.excluded.map(list),
        dns: change.dns.map(list),
    };
    answer(call.api.set_network(call.with(request))).await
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
