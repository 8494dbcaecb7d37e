//! A port forward into a network with NAT.

use drover_proto::v1;
use serde::Serialize;
use utoipa::ToSchema;

use crate::enums::view_enum;
use crate::wire::some;

/// A port of the gateway host whose connections are passed on to a VM.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct PortForwardView {
    /// Protocol of both ports.
    pub protocol: PortProtocol,
    /// Port of the floating address, or else of the gateway host's own addresses.
    pub port: u32,
    /// Name of the VM.
    pub vm: String,
    /// Port of the VM.
    pub vm_port: u32,
    /// IPv4 address of the VM; null if it has no NIC in the network.
    pub vm_address: Option<String>,
}

view_enum! {
    /// Protocol of a port.
    PortProtocol {
        /// TCP.
        Tcp = "tcp",
        /// UDP.
        Udp = "udp",
    }
}

impl From<v1::PortForward> for PortForwardView {
    fn from(forward: v1::PortForward) -> Self {
        Self {
            protocol: if forward.udp {
                PortProtocol::Udp
            } else {
                PortProtocol::Tcp
            },
            port: forward.port,
            vm: forward.vm,
            vm_port: forward.vm_port,
            vm_address: some(forward.vm_address),
        }
    }
}

impl PortForwardView {
    /// The forward in a line: `tcp/8443 to web1:443`.
    pub fn line(&self) -> String {
        format!("{}/{} to {}:{}", self.protocol, self.port, self.vm, self.vm_port)
    }
}

/// A port forward, with its network and the address that clients connect to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct PublishedPortView {
    /// Name of the network.
    pub network: String,
    /// The floating address, or else the name of the gateway host; null if the network has neither.
    pub at: Option<String>,
    /// The floating address, or else an IPv4 address of the gateway host; null if there is none.
    pub address: Option<String>,
    /// Protocol of both ports.
    pub protocol: PortProtocol,
    /// Port that clients connect to.
    pub port: u32,
    /// Name of the VM.
    pub vm: String,
    /// Port of the VM.
    pub vm_port: u32,
    /// IPv4 address of the VM; null if it has no NIC in the network.
    pub vm_address: Option<String>,
}

impl From<v1::PublishedPort> for PublishedPortView {
    fn from(published: v1::PublishedPort) -> Self {
        let forward = PortForwardView::from(published.forward.unwrap_or_default());
        Self {
            network: published.network,
            at: some(published.at),
            address: some(published.address),
            protocol: forward.protocol,
            port: forward.port,
            vm: forward.vm,
            vm_port: forward.vm_port,
            vm_address: forward.vm_address,
        }
    }
}

/// A port forward to a VM.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct VmForwardView {
    /// Name of the network.
    pub network: String,
    /// Protocol of both ports.
    pub protocol: PortProtocol,
    /// Port that clients connect to.
    pub port: u32,
    /// Port of the VM.
    pub vm_port: u32,
    /// The floating address, or else an IPv4 address of the gateway host; null if there is none.
    pub address: Option<String>,
    /// Whether the forward leads nowhere, because the VM has no NIC in the network, or that NIC is being detached.
    pub closed: bool,
}

impl From<v1::PublishedPort> for VmForwardView {
    fn from(published: v1::PublishedPort) -> Self {
        let published = PublishedPortView::from(published);
        Self {
            network: published.network,
            protocol: published.protocol,
            port: published.port,
            vm_port: published.vm_port,
            address: published.address,
            closed: published.vm_address.is_none(),
        }
    }
}

impl VmForwardView {
    /// The forward in a line: `tcp/8443 of 192.168.1.50 to port 443 (nat0)`.
    pub fn line(&self) -> String {
        let at = self.address.as_deref().unwrap_or("the gateway host");
        let closed = if self.closed { " (closed)" } else { "" };
        format!(
            "{}/{} of {at} to port {} ({}){closed}",
            self.protocol, self.port, self.vm_port, self.network
        )
    }
}
