//! A host's network devices: they always work and carry nothing.

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;

use drover_node_agent::machine::Inspector;
use drover_node_agent::network::plan::Nic;
use drover_node_agent::network::support::NetworkSupport;
use drover_node_agent::network::{DesiredNetworks, NetworkDevices};
use drover_proto::ApiError;
use drover_proto::v1::{HostCheck, PoolStatus, ProbeHostRequest};

/// The network of kind bridge that every host offers.
const BRIDGE: &str = "lan";

/// The devices of the host with this address.
pub struct Devices(pub IpAddr);

#[tonic::async_trait]
impl NetworkDevices for Devices {
    async fn support(&self, _: bool) -> NetworkSupport {
        NetworkSupport {
            networks: vec![BRIDGE.to_owned()],
            vxlan: Some(self.0),
            tunnel_mtu: 1450,
            nat: "ok".to_owned(),
            networking: "ok".to_owned(),
            ..NetworkSupport::default()
        }
    }

    async fn reconcile(&self, _: &DesiredNetworks) -> BTreeMap<String, String> {
        BTreeMap::new()
    }

    fn guest_addresses(&self, _: &Nic) -> Vec<String> {
        Vec::new()
    }

    async fn guest_addresses_changed(&self) {
        std::future::pending().await
    }
}

/// There are no sockets to probe, and no kernel to check.
#[tonic::async_trait]
impl Inspector for Devices {
    async fn inspect(&self, _: Vec<PoolStatus>) -> Vec<HostCheck> {
        Vec::new()
    }

    async fn listen(&self) -> io::Result<u16> {
        Ok(0)
    }

    async fn probe(&self, _: &ProbeHostRequest) -> Result<Vec<HostCheck>, ApiError> {
        Ok(Vec::new())
    }
}
