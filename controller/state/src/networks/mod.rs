//! Networks: validation, and which hosts offer them. Derived from the state alone; `apply`
//! checks here before it adds a NIC or deletes a network. For addresses see [`crate::networks::addresses`].

pub(crate) mod addresses;
pub(crate) mod dropped_traffic;
pub(crate) mod forwards;
pub(crate) mod gateway_choice;
pub(crate) mod gateways;
pub(crate) mod isolation;
pub(crate) mod nat_options;
pub(crate) mod nic_options;
pub(crate) mod peers;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};

use drover_proto::v1::{ForwardDelay, Host, HostSpec, Network, NetworkKind, PortForward, VmNic, VmSpec};
use drover_proto::{ApiError, Code};

use crate::fields::{check_count, check_range, check_size, invalid, name, quoted};
use crate::hosts::offers;
use crate::levels::{NETWORK_OPTIONS, NETWORKS};
use crate::limits::{
    DNS_MAX, EXCLUDED_MAX, HOST_NETWORKS_MAX, MTU_MAX, MTU_MIN, MTU_VXLAN_OVERHEAD, POST_COPY_CHARS_MAX,
    SUBNET_PREFIXES, VLAN_MAX, VNI_MAX, VXLAN_PORT,
};
use crate::networks::addresses::{Range, Subnet};
use crate::state::{State, specs_of};

/// The MTU of a plain Ethernet, in bytes.
const MTU_ETHERNET: u32 = 1_500;
/// The MTU of a VXLAN tunnel over plain Ethernet, in bytes.
const MTU_VXLAN: u32 = MTU_ETHERNET - MTU_VXLAN_OVERHEAD;
impl State {
    /// All networks, sorted by name, with the VMs that have a NIC in them and the hosts that offer them.
    pub fn networks_with_users(&self) -> Vec<Network> {
        let mut users: BTreeMap<&str, BTreeSet<&String>> = BTreeMap::new();
        for (vm, nic) in self.nics() {
            users.entry(nic.network.as_str()).or_default().insert(vm);
        }
        let with_users = |network: &Network| {
            let vms = users.remove(network.name.as_str()).unwrap_or_default();
            let offering = self
                .hosts
                .iter()
                .filter(|(_, host)| offers(host.spec.as_ref(), network));
            let with_status = |forward: &PortForward| forwards::with_status(self, &network.name, forward);
            Network {
                vms: vms.into_iter().cloned().collect(),
                hosts: offering.map(|(name, _)| name.clone()).collect(),
                forwards: network.forwards.iter().map(with_status).collect(),
                ..network.clone()
            }
        };
        self.networks.values().map(with_users).collect()
    }

    /// The MTU that the tunnels of all hosts support, in bytes; at most `MTU_VXLAN`.
    fn tunnel_mtu(&self) -> u32 {
        let specs = self.hosts.values().filter_map(|host| host.spec.as_ref());
        let specs = specs.map(|spec| spec.tunnel_mtu).filter(|mtu| *mtu >= MTU_MIN);
        specs.min().map_or(MTU_VXLAN, |mtu| mtu.min(MTU_VXLAN))
    }

    /// Every NIC of every VM, with the VM's name.
    pub(crate) fn nics(&self) -> impl Iterator<Item = (&String, &VmNic)> {
        let of_vm = |(name, vm)| {
            let nics = specs_of(vm).flat_map(|spec| &spec.nics);
            nics.map(move |nic| (name, nic))
        };
        self.vms.iter().flat_map(of_vm)
    }
}

/// Validates a network and fills in its defaults.
///
/// # Errors
/// `invalid_argument`, naming the field.
pub(crate) fn check_network(state: &State, asked: Option<&Network>) -> Result<Network, ApiError> {
    let mut network = asked.cloned().unwrap_or_default();
    (network.created_ms, network.vms, network.hosts) = (0, Vec::new(), Vec::new());
    network.guarded = state.feature_level() >= NETWORKS;
    name("network.name", &network.name)?;
    gateways::fill_defaults(state, &mut network)?;
    match NetworkKind::try_from(network.kind) {
        Ok(NetworkKind::Unspecified | NetworkKind::Bridge) => {
            network.set_kind(NetworkKind::Bridge);
            for (field, value) in [("network.vni", network.vni), ("network.port", network.port)] {
                if value != 0 {
                    let message = format!("{field} is {value}, but only VXLAN networks have one");
                    return Err(invalid(field, message));
                }
            }
        }
        Ok(NetworkKind::Vxlan) => {
            check_range("network.vni", network.vni, 1..=VNI_MAX)?;
            if network.port == 0 {
                network.port = VXLAN_PORT;
            }
            check_range("network.port", network.port, 1..=u32::from(u16::MAX))?;
        }
        Err(_) => {
            let message = format!(
                "network.kind is {}, expected 1 (bridge) or 2 (vxlan)",
                network.kind
            );
            return Err(invalid("network.kind", message));
        }
    }
    check_vlan(&network)?;
    if network.mtu == 0 {
        network.mtu = match network.kind() {
            NetworkKind::Vxlan => state.tunnel_mtu(),
            _ => MTU_ETHERNET,
        };
    }
    check_range("network.mtu", network.mtu, MTU_MIN..=MTU_MAX)?;
    check_subnet(&mut network)?;
    let (excluded, dns) = (
        std::mem::take(&mut network.excluded),
        std::mem::take(&mut network.dns),
    );
    let range = std::mem::take(&mut network.range);
    set_addressing(
        &mut network,
        "network.",
        Some(&range),
        Some(&excluded),
        Some(&dns),
    )?;
    if !network.forwards.is_empty() {
        let message =
            "a new network has no VMs for network.forwards; add them with `ctl network forward add`";
        return Err(invalid("network.forwards", message.to_owned()));
    }
    network.cluster_addresses.clear();
    network.forward_filters.clear();
    network.resolves_names |= network.nat
        && state.feature_level() >= NETWORK_OPTIONS
        && state.hosts().all(nic_options::is_supported)
        && !network.dns.contains(&network.gateway);
    nat_options::check(state, &mut network, "network.")?;
    network.forget_gateway_return();
    let chosen = std::mem::take(&mut network.preferred_gateway_host);
    gateway_choice::choose(state, &mut network, "network.preferred_gateway_host", &chosen)?;
    Ok(network)
}

/// Validates the network's VLAN settings. A VLAN requires a trunk.
fn check_vlan(network: &Network) -> Result<(), ApiError> {
    if network.trunk.is_empty() {
        return if network.vlan == 0 {
            Ok(())
        } else {
            let message = format!("network.vlan is {}, but network.trunk is missing", network.vlan);
            Err(invalid("network.trunk", message))
        };
    }
    if network.kind() == NetworkKind::Vxlan {
        let message = format!(
            "network.trunk is {}, but only bridge networks have one",
            quoted(&network.trunk)
        );
        return Err(invalid("network.trunk", message));
    }
    name("network.trunk", &network.trunk)?;
    check_range("network.vlan", network.vlan, 1..=VLAN_MAX)
}

/// Changes range, exclusions and name servers; `None` keeps a value. `of` is the prefix of the field names in errors.
///
/// # Errors
/// `invalid_argument` naming the field. The network may then be partly changed.
pub(crate) fn set_addressing(
    network: &mut Network,
    of: &str,
    range: Option<&str>,
    excluded: Option<&[String]>,
    dns: Option<&[String]>,
) -> Result<(), ApiError> {
    let subnet = Subnet::parse(&network.subnet);
    let without = |field: &str, asks: bool| {
        if subnet.is_some() || !asks {
            return Ok(());
        }
        let message = format!(
            "{of}{field} is not possible: network {} has no subnet",
            network.name
        );
        Err(invalid(&format!("{of}{field}"), message))
    };
    without("range", range.is_some_and(|range| !range.is_empty()))?;
    without("excluded", excluded.is_some_and(|excluded| !excluded.is_empty()))?;
    without("dns", dns.is_some_and(|dns| !dns.is_empty()))?;
    let Some(subnet) = subnet else { return Ok(()) };
    let within = |field: &str, text: &str| {
        let range = Range::parse(text).and_then(|range| range.within(subnet));
        range.ok_or_else(|| {
            let message = format!(
                "{of}{field} is {}, expected addresses in {}, such as 10.1.0.7 or 10.1.0.100-10.1.0.199",
                quoted(text),
                network.subnet
            );
            invalid(&format!("{of}{field}"), message)
        })
    };
    let range = match range {
        Some("") => Some(String::new()),
        Some(text) => Some(within("range", text)?.text()),
        None => None,
    };
    let excluded = excluded.map(|all| -> Result<Vec<Range>, ApiError> {
        let mut all: Vec<Range> = all
            .iter()
            .map(|text| within("excluded", text))
            .collect::<Result<_, ApiError>>()?;
        all.sort_unstable();
        all.dedup();
        Ok(all)
    });
    let excluded = excluded.transpose()?;
    check_count(
        &format!("{of}excluded"),
        excluded.as_ref().map_or(0, Vec::len),
        EXCLUDED_MAX,
    )?;
    check_count(&format!("{of}dns"), dns.map_or(0, <[String]>::len), DNS_MAX)?;
    let server = |text: &String| {
        let ip = text.trim().parse::<IpAddr>().ok().filter(reachable);
        ip.map(|ip| ip.to_string()).ok_or_else(|| {
            let message = format!("{of}dns must be IP addresses, got {}", quoted(text));
            invalid(&format!("{of}dns"), message)
        })
    };
    let dns = dns.map(|dns| dns.iter().map(server).collect::<Result<Vec<_>, ApiError>>());
    if let Some(dns) = dns.transpose()? {
        network.dns = dns;
    }
    if let Some(range) = range {
        network.range = range;
    }
    if let Some(excluded) = excluded {
        network.excluded = excluded.into_iter().map(Range::text).collect();
    }
    Ok(())
}

fn reachable(ip: &IpAddr) -> bool {
    !ip.is_unspecified() && !ip.is_multicast()
}

fn check_subnet(network: &mut Network) -> Result<(), ApiError> {
    if network.subnet.is_empty() {
        if !network.gateway.is_empty() {
            let message = format!(
                "network.gateway is {}, but the network has no subnet",
                quoted(&network.gateway)
            );
            return Err(invalid("network.gateway", message));
        }
        return Ok(());
    }
    let Some(subnet) = Subnet::parse(&network.subnet) else {
        let message = format!(
            "invalid network.subnet {}: expected an IPv4 network such as 10.1.0.0/24, from /{} to /{}, without host bits",
            quoted(&network.subnet),
            SUBNET_PREFIXES.start(),
            SUBNET_PREFIXES.end(),
        );
        return Err(invalid("network.subnet", message));
    };
    if network.gateway.is_empty() {
        network.gateway = subnet.first_host().to_string();
    }
    match network.gateway.parse::<Ipv4Addr>() {
        Ok(gateway) if subnet.contains(gateway) => network.gateway = gateway.to_string(),
        _ => {
            let message = format!(
                "network.gateway is {}, expected an address in {} except the first and the last",
                quoted(&network.gateway),
                network.subnet
            );
            return Err(invalid("network.gateway", message));
        }
    }
    Ok(())
}

/// Whether the host offers the networks of the spec's NICs. Error messages omit the host's name.
///
/// # Errors
/// `network_unavailable`.
pub(crate) fn check_networks(state: &State, spec: &VmSpec, host: &Host) -> Result<(), ApiError> {
    if spec.nics.iter().any(VmNic::uses_options) {
        nic_options::check_supported(host, "a NIC's link state, addresses, MACs and VLANs")?;
    }
    let of_spec = spec.nics.iter().filter_map(|nic| state.network(&nic.network));
    for network in of_spec {
        if offers(host.spec.as_ref(), network) {
            if network.kind() == NetworkKind::Vxlan {
                check_tunnels(state, network, host)?;
            }
            continue;
        }
        let status = host.spec.as_ref().map_or("", |spec| spec.networking.as_str());
        let lacks_tunnels = network.kind() == NetworkKind::Vxlan;
        let why = match status {
            "" | "ok" if lacks_tunnels => ": run `ctl host enable-tunnels` on the host".to_owned(),
            "" | "ok" => String::new(),
            _ => format!(": {status}"),
        };
        let what = match network.kind() {
            NetworkKind::Vxlan => format!("no VXLAN, which network {} needs", network.name),
            _ if !network.trunk.is_empty() => format!(
                "trunk {} of network {} (VLAN {}) missing, or agent too old for VLANs",
                network.trunk, network.name, network.vlan
            ),
            _ => format!("network {} missing", network.name),
        };
        return Err(ApiError::new(Code::NetworkUnavailable, format!("{what}{why}")));
    }
    Ok(())
}

/// How long the bridge ports of the spec's NICs drop packets after a start or a migration (spanning tree), in the worst
/// case.
pub(crate) fn forward_delay_s(state: &State, spec: &VmSpec, host: &str) -> u32 {
    let host = state.host(host).and_then(|host| host.spec.as_ref());
    let delays = host.map_or(&[][..], |spec| &spec.forward_delays);
    // A VLAN has its own bridge without a forward delay.
    let is_direct = |name: &str| {
        state
            .network(name)
            .is_some_and(|network| network.trunk.is_empty())
    };
    let concerns = |nic: &VmNic, delay: &ForwardDelay| !nic.unplugged && nic.network == delay.network;
    let slow = delays
        .iter()
        .filter(|delay| spec.nics.iter().any(|nic| concerns(nic, delay)) && is_direct(&delay.network));
    slow.map(|delay| delay.seconds).max().unwrap_or(0)
}

/// Whether the host's tunnels support the network's MTU and reach the other hosts.
fn check_tunnels(state: &State, network: &Network, host: &Host) -> Result<(), ApiError> {
    // Networks from older versions are not checked.
    let Some(spec) = host.spec.as_ref().filter(|_| network.guarded) else {
        return Ok(());
    };
    let unavailable = |message: String| Err(ApiError::new(Code::NetworkUnavailable, message));
    if spec.tunnel_mtu != 0 && spec.tunnel_mtu < network.mtu {
        return unavailable(format!(
            "tunnels support packets of {} bytes, but network {} has an MTU of {}: raise the MTU of the underlying interface, or create the network with --mtu {}",
            spec.tunnel_mtu, network.name, network.mtu, spec.tunnel_mtu
        ));
    }
    // All hosts must use the first host's IP version, so any two can reach each other without a check per VM.
    let mut others = state
        .hosts
        .iter()
        .filter_map(|(name, host)| Some((name, tunnel_of(host)?)));
    match (tunnel_of(host), others.next()) {
        (Some(own), Some((other, first))) if own.is_ipv4() != first.is_ipv4() => unavailable(format!(
            "tunnel address {own}, but {other} has {first}: use IPv4 or IPv6 on all hosts"
        )),
        _ => Ok(()),
    }
}

/// The host's VXLAN address; the last known one if it currently offers none, because its VMs keep running.
pub(crate) fn tunnel_of(host: &Host) -> Option<IpAddr> {
    let offered = host.spec.as_ref().map_or("", |spec| spec.vxlan.as_str());
    let address = if offered.is_empty() { &host.tunnel } else { offered };
    address.parse().ok()
}

/// Validates and sorts the networks that a host reports.
///
/// # Errors
/// `invalid_argument`, naming the field.
pub(crate) fn check_host(spec: &mut HostSpec) -> Result<(), ApiError> {
    check_size(
        "spec.networks",
        spec.networks.len(),
        "networks",
        HOST_NETWORKS_MAX,
    )?;
    spec.networks
        .iter()
        .try_for_each(|network| name("spec.networks", network))?;
    spec.networks.sort_unstable();
    spec.networks.dedup();
    if let Some(dropped) = &mut spec.dropped_traffic {
        let offered = spec.networks.iter();
        dropped.networks = offered
            .filter(|name| dropped.networks.contains(name))
            .cloned()
            .collect();
    }
    check_count("spec.name_servers", spec.name_servers.len(), DNS_MAX)?;
    check_count(
        "spec.forward_delays",
        spec.forward_delays.len(),
        HOST_NETWORKS_MAX,
    )?;
    if !spec.vxlan.is_empty() {
        let ip = spec
            .vxlan
            .parse::<IpAddr>()
            .ok()
            .filter(reachable)
            .ok_or_else(|| {
                let message = format!(
                    "spec.vxlan must be an IP address that other hosts reach, got {}",
                    quoted(&spec.vxlan)
                );
                invalid("spec.vxlan", message)
            })?;
        spec.vxlan = ip.to_string();
    }
    gateways::check_name_servers(&mut spec.name_servers)?;
    spec.networking = spec.networking.chars().take(POST_COPY_CHARS_MAX).collect();
    Ok(())
}
