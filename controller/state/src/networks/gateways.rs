//! NAT networks: defaults, and the choice of their gateway host.
//!
//! ```text
//!   VM on host1 ── tunnel ──┐
//!   VM on host2 ────────────┴─ gateway host (host2) ── NAT ── the outside
//! ```
//!
//! One host forwards the traffic of all VMs in the network, wherever they run, so connections survive migrations. It
//! stays the gateway until it is lost or drained; then another host takes over, and translated connections break.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};

use drover_proto::ApiError;
use drover_proto::v1::{Host, HostState, Network, NetworkKind};

use crate::fields::{invalid, quoted};
use crate::hosts::offers;
use crate::limits::VNI_MAX;
use crate::networks::addresses::{Subnet, machine_addresses};
use crate::state::State;
use crate::state::digest::digest;
use crate::state::index::{By, VmBy};

/// The first VNI that the cluster assigns by itself, above those that people usually choose.
const VNI_CHOSEN_MIN: u32 = 1 << 20;
/// Subnets that the cluster assigns by itself: 10.64.0.0/24 to 10.127.255.0/24.
const SUBNETS_CHOSEN: u32 = 64 << 8;
const SUBNET_CHOSEN_FIRST: u32 = 10 << 24 | 64 << 16;

/// Fills in the defaults of a NAT network before it is validated.
///
/// # Errors
/// `invalid_argument`, by field.
pub(crate) fn fill_defaults(state: &State, network: &mut Network) -> Result<(), ApiError> {
    network.gateway_host.clear();
    if !network.nat {
        return Ok(());
    }
    if network.kind == i32::from(NetworkKind::Unspecified) {
        network.set_kind(NetworkKind::Vxlan);
    }
    if !network.trunk.is_empty() {
        let message = "network.nat is not possible for a VLAN, whose gateway is outside the cluster";
        return Err(invalid("network.nat", message.to_owned()));
    }
    if network.kind() == NetworkKind::Vxlan && network.vni == 0 {
        let used: BTreeSet<u32> = state.networks().map(|other| other.vni).collect();
        let free = (VNI_CHOSEN_MIN..=VNI_MAX).find(|vni| !used.contains(vni));
        network.vni = free.unwrap_or_default();
    }
    if network.subnet.is_empty() {
        network.subnet = free_subnet(state, &network.name).ok_or_else(|| {
            let message = "no free subnet found: specify network.subnet";
            invalid("network.subnet", message.to_owned())
        })?;
    }
    Ok(())
}

/// A /24 subnet that no other network uses, in a /16 without hosts or controllers.
fn free_subnet(state: &State, name: &str) -> Option<String> {
    let machines = machine_addresses(state);
    let near: BTreeSet<[u8; 2]> = machines
        .iter()
        .map(|ip| [ip.octets()[0], ip.octets()[1]])
        .collect();
    let taken: Vec<Subnet> = state
        .networks()
        .filter_map(|network| Subnet::parse(&network.subnet))
        .collect();
    let seed = digest(format!("{}/{name}", state.cluster_id).as_bytes());
    let begin = u32::try_from(seed % u64::from(SUBNETS_CHOSEN)).unwrap_or_default();
    (0..SUBNETS_CHOSEN).find_map(|at| {
        let first = Ipv4Addr::from(SUBNET_CHOSEN_FIRST + (((begin + at) % SUBNETS_CHOSEN) << 8));
        let text = format!("{first}/24");
        let subnet = Subnet::parse(&text)?;
        let [a, b, ..] = first.octets();
        let is_free = !near.contains(&[a, b]) && !taken.iter().any(|other| other.overlaps(subnet));
        is_free.then_some(text)
    })
}

/// Selects the gateway host of the network.
pub(crate) fn select_gateway(state: &State, network: &Network) -> String {
    let can = |host: &Host| {
        let spec = host.spec.as_ref();
        host.state() == HostState::Up && spec.is_some_and(|spec| spec.nat == "ok") && offers(spec, network)
    };
    let stays = |host: &Host| can(host) && host.is_reachable() && host.drain.is_none();
    let current = state.host(&network.gateway_host);
    // A host that witnesses hear still forwards packets, and its agent could not give up the gateway's address.
    if current.is_some_and(|host| stays(host) || can(host) && host.is_heard_by_witnesses()) {
        return network.gateway_host.clone();
    }
    // The host with the fewest gateways; cordoned and quarantined ones last.
    let load = |name: &str| state.networks.tagged(By::Host, name).len();
    let is_spare = |host: &Host| host.cordon.is_some() || host.quarantined_ms != 0;
    let others = state.hosts.iter().filter(|(_, host)| stays(host));
    let next = others.min_by_key(|(name, host)| (is_spare(host), load(name)));
    if let Some((name, _)) = next {
        return name.clone();
    }
    // All suitable hosts are being drained or unreachable: keep the current one.
    if current.is_some_and(can) {
        return network.gateway_host.clone();
    }
    let any = state
        .hosts
        .iter()
        .find(|(_, host)| can(host) && host.is_reachable());
    any.map_or_else(String::new, |(name, _)| name.clone())
}

impl State {
    /// The networks with VMs for which this host is the gateway.
    pub(crate) fn gateways_on(&self, host: &str) -> Vec<Network> {
        let own = self.networks.find(By::Host, host);
        own.filter(|network| !self.vms.tagged(VmBy::Network, &network.name).is_empty())
            .map(|network| self.with_name_servers(network))
            .collect()
    }

    /// The network with the name servers for its VMs: NAT networks default to those of the gateway host.
    pub(crate) fn with_name_servers(&self, network: &Network) -> Network {
        let mut network = network.clone();
        if network.nat && network.dns.is_empty() {
            let gateway = self
                .host(&network.gateway_host)
                .and_then(|host| host.spec.as_ref());
            network.dns = gateway.map_or_else(Vec::new, |spec| spec.name_servers.clone());
        }
        network
    }
}

/// Checks and normalizes a host's name servers.
///
/// # Errors
/// `invalid_argument`.
pub(crate) fn check_name_servers(servers: &mut [String]) -> Result<(), ApiError> {
    for server in servers {
        let ip = server.parse::<IpAddr>().map_err(|_| {
            let message = format!("spec.name_servers must be IP addresses, got {}", quoted(server));
            invalid("spec.name_servers", message)
        })?;
        *server = ip.to_string();
    }
    Ok(())
}
