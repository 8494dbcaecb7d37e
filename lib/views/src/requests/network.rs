//! Requests that create or change a network.

use drover_proto::v1;
use serde::Deserialize;
use utoipa::ToSchema;

use super::present;
use crate::{NetworkKind, PortProtocol};

/// A new network.
#[derive(Debug, Default, Deserialize, ToSchema)]
#[serde(deny_unknown_fields, default)]
#[schema(example = json!({"name": "lan", "nat": true}))]
pub struct NewNetwork {
    /// Name of the network: 1 to 63 lower-case letters, digits and inner hyphens.
    #[schema(required = true)]
    pub name: String,
    /// Kind of the network. Default: `vxlan` with `nat`, otherwise `bridge`.
    pub kind: Option<NetworkKind>,
    /// VXLAN network identifier, 1 to 16777215. Required for the kind `vxlan`, except with `nat`, where the cluster can
    /// choose one.
    pub vni: Option<u32>,
    /// UDP port of the VXLAN tunnels. Default: 4789.
    pub port: Option<u32>,
    /// IPv4 subnet from which VMs get addresses, such as `10.1.0.0/24`. Default: a free subnet with `nat`, otherwise
    /// none.
    pub subnet: Option<String>,
    /// IPv4 address of the gateway, which is never assigned to a VM. Default: the first host address of the subnet.
    pub gateway: Option<String>,
    /// Maximum transmission unit, in bytes; 576 to 9000. Default: 1500; for the kind `vxlan`, what the
    /// tunnels of the hosts carry, typically 1450.
    pub mtu: Option<u32>,
    /// Allow VMs to send with any source address.
    pub allow_spoofing: bool,
    /// Part of the subnet from which VMs get addresses, such as `10.1.0.100-10.1.0.199`. Default: the whole subnet.
    pub range: Option<String>,
    /// Addresses and address ranges that are never assigned to a VM.
    pub excluded: Vec<String>,
    /// IP addresses of the DNS servers for VMs.
    pub dns: Vec<String>,
    /// Name of the host network that carries this network as a VLAN. Requires `vlan`.
    pub trunk: Option<String>,
    /// VLAN ID, 1 to 4094. Requires `trunk`.
    pub vlan: Option<u32>,
    /// Allow VMs to send frames with VLAN tags.
    pub allow_vlan_tags: bool,
    /// Allow VMs to answer DHCP requests.
    pub allow_dhcp_server: bool,
    /// Let VMs reach external networks through NAT on one of the hosts, and get their addresses by DHCP.
    pub nat: bool,
    /// Keep VMs away from private addresses, hosts, controllers and storage. Requires `nat`. Default: true with `nat`.
    pub isolate: Option<bool>,
    /// Addresses and CIDRs that VMs reach despite `isolate`.
    pub reachable: Vec<String>,
    /// Unused IPv4 address in the hosts' LAN, which the gateway host holds for the port forwards. Requires `nat`.
    pub floating_address: Option<String>,
    /// Name of the host that performs NAT whenever it can. Requires `nat`. Default: the cluster chooses.
    pub preferred_gateway_host: Option<String>,
}

impl From<NewNetwork> for v1::CreateNetworkRequest {
    fn from(new: NewNetwork) -> Self {
        let NewNetwork {
            name,
            kind,
            vni,
            port,
            subnet,
            gateway,
            mtu,
            allow_spoofing,
            range,
            excluded,
            dns,
            trunk,
            vlan,
            allow_vlan_tags,
            allow_dhcp_server,
            nat,
            isolate,
            reachable,
            floating_address,
            preferred_gateway_host,
        } = new;
        let kind = match kind {
            Some(kind) => kind,
            None if nat => NetworkKind::Vxlan,
            None => NetworkKind::Bridge,
        };
        // Both choices are explicit, because a cluster below feature level 5 has no default.
        let isolate = isolate.unwrap_or(nat);
        let network = v1::Network {
            name,
            side_effects: Vec::new(),
            kind: v1::NetworkKind::from(kind).into(),
            vni: vni.unwrap_or_default(),
            port: port.unwrap_or_default(),
            subnet: subnet.unwrap_or_default(),
            gateway: gateway.unwrap_or_default(),
            mtu: mtu.unwrap_or_default(),
            allow_spoofing,
            range: range.unwrap_or_default(),
            excluded,
            dns,
            trunk: trunk.unwrap_or_default(),
            vlan: vlan.unwrap_or_default(),
            allow_vlan_tags,
            allow_dhcp_server,
            nat,
            isolate,
            reachable,
            floating_address: floating_address.unwrap_or_default(),
            preferred_gateway_host: preferred_gateway_host.unwrap_or_default(),
            forwards: Vec::new(),
            // Set by the cluster.
            resolves_names: false,
            cluster_addresses: Vec::new(),
            forward_filters: Vec::new(),
            created_ms: 0,
            vms: Vec::new(),
            hosts: Vec::new(),
            guarded: false,
            gateway_host: String::new(),
            awaits_preferred_host: false,
            drained_gateway_host: String::new(),
        };
        Self {
            request_id: String::new(),
            network: Some(network),
            no_isolate: nat && !isolate,
        }
    }
}

/// Changes to a network. Absent fields stay unchanged, and VMs keep their addresses.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NetworkChange {
    /// Part of the subnet from which VMs get addresses, such as `10.1.0.100-10.1.0.199`; null selects the whole subnet.
    #[serde(default, deserialize_with = "present")]
    #[schema(value_type = Option<String>)]
    pub range: Option<Option<String>>,
    /// Addresses and address ranges that are never assigned to a VM. Replaces the current list.
    pub excluded: Option<Vec<String>>,
    /// IP addresses of the DNS servers for VMs that are created later. Replaces the current list.
    pub dns: Option<Vec<String>>,
    /// Whether VMs are kept away from private addresses, hosts, controllers and storage. Requires NAT.
    pub isolate: Option<bool>,
    /// Addresses and CIDRs that VMs reach despite `isolate`. Replaces the current list.
    pub reachable: Option<Vec<String>>,
    /// Unused IPv4 address in the hosts' LAN, which the gateway host holds for the port forwards; null removes it.
    #[serde(default, deserialize_with = "present")]
    #[schema(value_type = Option<String>)]
    pub floating_address: Option<Option<String>>,
    /// Whether the gateway is the DNS server of the VMs, and resolves their names. Requires NAT.
    pub resolves_names: Option<bool>,
    /// Name of the host that performs NAT whenever it can; null removes the choice. The gateway moves there, which breaks
    /// the connections through it.
    #[serde(default, deserialize_with = "present")]
    #[schema(value_type = Option<String>)]
    pub preferred_gateway_host: Option<Option<String>>,
}

impl NetworkChange {
    /// The request that changes the network `name`.
    pub fn request(self, name: String) -> v1::SetNetworkRequest {
        let Self {
            range,
            excluded,
            dns,
            isolate,
            reachable,
            floating_address,
            resolves_names,
            preferred_gateway_host,
        } = self;
        let list = |values: Vec<String>| v1::TextList { values };
        v1::SetNetworkRequest {
            request_id: String::new(),
            name,
            range: range.map(Option::unwrap_or_default),
            excluded: excluded.map(list),
            dns: dns.map(list),
            isolate,
            reachable: reachable.map(list),
            floating_address: floating_address.map(Option::unwrap_or_default),
            resolves_names,
            preferred_gateway_host: preferred_gateway_host.map(Option::unwrap_or_default),
        }
    }
}

/// A new port forward.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"port": 8443, "vm": "web1", "vm_port": 443}))]
pub struct NewPortForward {
    /// Protocol of both ports. Default: `tcp`.
    pub protocol: Option<PortProtocol>,
    /// Port of the floating address, or else of the gateway host's own addresses; 1 to 65535.
    pub port: u32,
    /// Name of the VM.
    pub vm: String,
    /// Port of the VM, 1 to 65535.
    pub vm_port: u32,
}

impl NewPortForward {
    /// The request that adds the forward to `network`.
    pub fn request(self, network: String) -> v1::AddPortForwardRequest {
        let Self {
            protocol,
            port,
            vm,
            vm_port,
        } = self;
        let forward = v1::PortForward {
            udp: protocol == Some(PortProtocol::Udp),
            port,
            vm,
            vm_port,
            vm_address: String::new(),
            address_pending: false,
        };
        v1::AddPortForwardRequest {
            request_id: String::new(),
            network,
            forward: Some(forward),
        }
    }
}
