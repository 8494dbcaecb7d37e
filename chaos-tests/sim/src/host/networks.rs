//! A host's network devices: they carry nothing, and only the uplink can fail.

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;

use drover_node_agent::machine::Inspector;
use drover_node_agent::network::plan::Nic;
use drover_node_agent::network::support::NetworkSupport;
use drover_node_agent::network::{DesiredNetworks, NetworkDevices};
use drover_proto::ApiError;
use drover_proto::v1::{HostCheck, PoolStatus, ProbeHostRequest};

use super::defects::{BRIDGE, Defect, Defects};

/// The devices of a host.
#[derive(Clone)]
pub struct Devices {
    pub ip: IpAddr,
    pub defects: Defects,
}

#[tonic::async_trait]
impl NetworkDevices for Devices {
    async fn support(&self, _: bool) -> NetworkSupport {
        let (networks, networking) = match self.defects.has(Defect::LostUplink) {
            true => (Vec::new(), format!("{BRIDGE}: the uplink has no carrier")),
            false => (vec![BRIDGE.to_owned()], "ok".to_owned()),
        };
        NetworkSupport {
            networks,
            vxlan: Some(self.ip),
            tunnel_mtu: 1450,
            nat: "ok".to_owned(),
            networking,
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
