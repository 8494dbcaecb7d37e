//! Host bridges configured through the cluster. Placement uses a bridge once the agent reports its network.

use drover_proto::v1::{Host, HostBridge, Network, SetHostBridgesRequest};
use drover_proto::{ApiError, Code, text};

use crate::apply::{Applied, Tx};
use crate::event_kind;
use crate::fields::{self, invalid, quoted};
use crate::hosts::host_name;
use crate::hosts::outages::Resource;
use crate::limits::HOST_NETWORKS_MAX;
use crate::networks::nic_options;
use crate::reasons::vm_name;
use crate::state::index::By;
use crate::state::{State, occupies, spec_of};

/// Linux's `IFNAMSIZ`, without the final zero.
const INTERFACE_BYTES_MAX: usize = 15;

fn check_interface(name: &str) -> Result<(), ApiError> {
    let is_valid = name.len() <= INTERFACE_BYTES_MAX
        && name.starts_with(|first: char| first.is_ascii_alphanumeric())
        && name
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte));
    if is_valid {
        return Ok(());
    }
    let message = format!(
        "invalid interface {}: expected a name such as br0, of 1 to {INTERFACE_BYTES_MAX} letters, digits, -, _ and .",
        quoted(name)
    );
    Err(invalid("set.interface", message))
}

/// The host's bridges after the change.
fn changed(host: &Host, asked: &SetHostBridgesRequest) -> Result<Vec<HostBridge>, ApiError> {
    let name = host_name(host);
    let has = |network: &String| host.bridges.iter().any(|bridge| bridge.network == *network);
    if let Some(network) = asked.remove.iter().find(|network| !has(network)) {
        let message = format!(
            "no bridge was set for network {} on {name}; one in the agent's configuration must be removed there",
            quoted(network)
        );
        return Err(invalid("remove", message));
    }
    let offered = host.spec.iter().flat_map(|spec| &spec.networks);
    let configured: Vec<&String> = offered.filter(|network| !has(network)).collect();
    let mut bridges = host.bridges.clone();
    bridges.retain(|old| {
        !asked.remove.contains(&old.network) && asked.set.iter().all(|new| new.network != old.network)
    });
    for new in &asked.set {
        let HostBridge { network, interface } = new;
        fields::name("set.network", network)?;
        check_interface(interface)?;
        nic_options::check_supported(host, "setting bridges")
            .map_err(|fault| ApiError::typed(fault.code, text![name, ": ", &fault]).field("name"))?;
        if configured.contains(&network) {
            let message =
                format!("{name} already offers network {network}; change it in the agent's configuration");
            return Err(invalid("set.network", message));
        }
        if let Some(other) = bridges
            .iter()
            .find(|other| other.network == *network || other.interface == *interface)
        {
            let message = format!(
                "{network}={interface} conflicts with {}={}; use each network and each interface once",
                other.network, other.interface
            );
            return Err(invalid("set", message));
        }
        if bridges.len() + configured.len() >= HOST_NETWORKS_MAX {
            let message = format!(
                "a host offers at most {HOST_NETWORKS_MAX} networks; remove one, or use VLANs on a trunk"
            );
            return Err(invalid("set", message));
        }
        bridges.push(new.clone());
    }
    bridges.sort_by(|one, other| one.network.cmp(&other.network));
    Ok(bridges)
}

/// Rejects the removal of a bridge that a VM or a NAT gateway uses.
fn check_unused(state: &State, host: &str, network: &str) -> Result<(), ApiError> {
    let bridge = Resource::Bridge(network.to_owned());
    let mut vms = state.vms_involving(host).into_iter();
    let vm = vms.find(|vm| occupies(vm) && bridge.is_used_by(state, spec_of(vm)));
    let serves = |served: &Network| {
        Resource::uplink_of(served) == bridge && state.vms_in_network(network).any(occupies)
    };
    let message = match vm {
        Some(vm) => text![
            "VM ",
            vm_name(vm),
            format!(" uses the bridge of {network} on {host}; migrate or stop it first")
        ],
        None if state.networks.find(By::Host, host).any(serves) => text![format!(
            "{host} is the NAT gateway of {network}; drain the host first"
        )],
        None => return Ok(()),
    };
    Err(ApiError::typed(Code::NetworkInUse, message).field("name"))
}

impl Tx<'_> {
    pub(crate) fn set_host_bridges(&mut self, asked: &SetHostBridgesRequest) -> Applied {
        let (name, now_ms) = (&asked.name, self.now_ms);
        let before = self.known_host("name", name)?.clone();
        let bridges = changed(&before, asked)?;
        // Only working bridges are protected while in use, so that a broken bridge can always be corrected.
        let works = |old: &HostBridge| {
            before
                .spec
                .iter()
                .any(|spec| spec.networks.contains(&old.network))
        };
        for old in before
            .bridges
            .iter()
            .filter(|old| works(old) && !bridges.contains(old))
        {
            check_unused(self.state, name, &old.network)?;
        }
        if bridges != before.bridges {
            let host = self.known_host("name", name)?;
            (host.bridges, host.changed_ms) = (bridges, now_ms);
            let message = format!("{} changed the bridges of {name}", self.caller);
            self.host_event(event_kind!("host.changed"), name, message);
        }
        Ok(self.host_response(name))
    }
}
