//! A host's network devices: they carry nothing, and only the uplink can fail.

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::sync::Mutex;

use drover_node_agent::checks::Inspector;
use drover_node_agent::network::plan::Nic;
use drover_node_agent::network::support::NetworkSupport;
use drover_node_agent::network::{DesiredNetworks, NetworkDevices};
use drover_proto::ApiError;
use drover_proto::v1::{HardwareId, HostCheck, PoolStatus, ProbeHostRequest, VmDesired};

use super::defects::{BRIDGE, Defect, Defects};
use crate::kernel::{MachineId, current_machine, lock};

/// What each machine's agent has applied last.
static APPLIED: Mutex<BTreeMap<MachineId, DesiredNetworks>> = Mutex::new(BTreeMap::new());

/// Whether each NIC of the run has these firewall rules on the machine.
pub fn has_rules(machine: MachineId, run: &VmDesired) -> bool {
    let wanted = run.firewall.as_ref().map(|firewall| firewall.revision);
    let applied = lock(&APPLIED);
    let nics = applied
        .get(&machine)
        .into_iter()
        .flat_map(|applied| applied.nics_of_run(&run.vm, run.epoch));
    nics.map(|nic| nic.policy.as_ref().map(|policy| policy.revision))
        .all(|revision| revision == wanted)
}

/// The devices of a host.
#[derive(Clone)]
pub struct Devices {
    /// The id in the firmware.
    pub hardware_id: HardwareId,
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
            firewall: "ok".to_owned(),
            ..NetworkSupport::default()
        }
    }

    async fn reconcile(&self, desired: &DesiredNetworks) -> BTreeMap<String, String> {
        lock(&APPLIED).insert(current_machine(), desired.clone());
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
    fn hardware_id(&self) -> Option<HardwareId> {
        Some(self.hardware_id.clone())
    }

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
