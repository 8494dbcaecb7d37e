//! Plans changes to the host's network devices by comparing desired and existing devices. Does no I/O.
//!
//! ```text
//!   a VM's run ── tap ──┐
//!   another's ─── tap ──┤ bridge ── uplink                 a network of kind bridge: the host's own bridge, or one made here
//!   another's ─── tap ──┤ bridge ── vlan ── trunk          a VLAN of such a network: both made here
//!   another's ─── tap ──┴ bridge ── vxlan ))) other hosts  a network of kind vxlan: both made here
//! ```
//!
//! The agent names its devices with [`Names`] and never removes any other. A name is derived from the device's settings,
//! so comparing names is enough to tell whether a device is still desired.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use drover_proto::v1::{Network, NetworkKind};

use super::config::NetworksConfig;
use super::dhcp::DhcpOptions;
use super::nic::MAC_BYTES;
pub use super::nic::{NICS_MAX, Names, Nic, nics};
use crate::vmm::id::VmmId;

/// A device as the kernel reports it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Link {
    /// The interface index.
    pub index: u32,
    /// The interface name.
    pub name: String,
    /// Whether the device is a bridge.
    pub is_bridge: bool,
    /// The index of the bridge that the device is a port of.
    pub master: Option<u32>,
    /// Whether the device is administratively up.
    pub up: bool,
    /// The MTU in bytes.
    pub mtu: u32,
    /// The device's MAC address, if any.
    pub mac: Option<[u8; MAC_BYTES]>,
    /// Whether the device has an alias. The agent sets a TAP's alias as the last step of creating it.
    pub has_alias: bool,
    /// Whether the device has a carrier: the cable is connected and the other end is up.
    pub has_carrier: bool,
    /// Whether the device is virtual, such as the interface of another VM or container.
    pub is_virtual: bool,
    /// The STP forward delay: the time that a port spends listening, and again learning. `None` without STP.
    pub forward_delay: Option<Duration>,
}

/// The desired devices, by name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DesiredDevices {
    /// The desired bridges, with their MTU in bytes.
    pub bridges: BTreeMap<String, u32>,
    /// The desired VXLAN devices.
    pub vxlans: BTreeMap<String, Vxlan>,
    /// VLAN devices to create. Each is a bridge's uplink.
    pub vlans: BTreeMap<String, Vlan>,
    /// The desired TAPs.
    pub taps: BTreeMap<String, Tap>,
    /// The desired NAT gateways.
    pub gateways: BTreeMap<String, Gateway>,
    /// The desired bridge of each TAP, tunnel and uplink.
    pub ports: BTreeMap<String, String>,
    /// TAPs that are connected to no bridge.
    pub unplugged: BTreeSet<String>,
    /// TAPs that stay down because their NIC's link is set down.
    pub down: BTreeSet<String>,
    /// Whether to keep all TAPs, because some VMM's TAPs are unknown.
    pub keep_all_taps: bool,
}

impl DesiredDevices {
    /// Keeps those `taps` down that have not joined their bridge yet, because their filter rules are missing.
    pub(super) fn hold_back<'a>(&mut self, taps: impl Iterator<Item = &'a String>, links: &[Link]) {
        let find = |name: &String| links.iter().find(|link| link.name == *name);
        for tap in taps {
            let bridge = self.ports.get(tap).and_then(find).map(|bridge| bridge.index);
            if bridge.is_none() || find(tap).and_then(|link| link.master) != bridge {
                self.down.insert(tap.clone());
            }
        }
    }

    /// The ports of bridges that the agent creates. The host itself receives nothing from them.
    pub fn isolated_ports(&self, names: &Names) -> BTreeSet<String> {
        let ports = self.ports.iter().filter(|(_, bridge)| names.owns(bridge));
        ports.map(|(port, _)| port.clone()).collect()
    }
}

/// The settings of a VXLAN tunnel device.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Vxlan {
    /// The network's name.
    pub network: String,
    /// The VXLAN network identifier.
    pub vni: u32,
    /// The tunnel's UDP port.
    pub port: u16,
    /// This host's address.
    pub local: IpAddr,
    /// The outgoing device. `None`: the routing table decides.
    pub dev: Option<String>,
    /// The MTU in bytes.
    pub mtu: u32,
}

/// A VLAN of an interface.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Vlan {
    /// The parent interface: a bridge or an uplink.
    pub trunk: String,
    /// The VLAN ID.
    pub number: u16,
}

/// The settings of a TAP device.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Tap {
    /// The TAP's own MAC. It differs from the guest's, because a bridge delivers frames for a port's MAC to the host.
    pub mac: [u8; MAC_BYTES],
    /// The MTU in bytes.
    pub mtu: u32,
    /// A human-readable label that names the TAP's VMM and network.
    pub alias: String,
    /// Whether the TAP is multi-queue.
    pub several: bool,
}

/// A desired gateway on this host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Gateway {
    /// The other end of its veth pair, a port of the network's bridge.
    pub port: String,
    /// The network's bridge.
    pub bridge: String,
    /// The gateway's MAC address.
    pub mac: [u8; 6],
    /// The gateway's IPv4 address.
    pub address: Ipv4Addr,
    /// Length of the subnet's prefix, bits.
    pub prefix: u8,
    /// The MTU in bytes.
    pub mtu: u32,
}

/// The desired devices of these VMMs. Where this host does not offer a NIC's network, its TAP has no bridge, and [`DesiredDevices::ports`] lacks it.
pub fn desired_devices(
    names: &Names,
    config: &NetworksConfig,
    runs: &BTreeMap<VmmId, Vec<Nic>>,
) -> DesiredDevices {
    let mut wanted = DesiredDevices::default();
    for (key, nics) in runs {
        for nic in nics {
            let tap = Tap {
                mac: port_mac(nic.mac),
                mtu: nic.mtu,
                alias: format!("{key} in {}", nic.network),
                several: nic.several,
            };
            wanted.taps.insert(nic.tap.clone(), tap);
            if nic.link_down {
                wanted.down.insert(nic.tap.clone());
            }
            if nic.unplugged {
                wanted.unplugged.insert(nic.tap.clone());
                continue;
            }
            if let Some(bridge) = add_segment(names, config, nic, &mut wanted) {
                wanted.ports.insert(nic.tap.clone(), bridge);
            }
        }
    }
    wanted
}

/// Adds the gateways of these networks to the desired devices, with their bridges and tunnels. A network without a usable subnet gets none: its VMs still
/// reach each other.
pub fn add_gateways(
    names: &Names,
    config: &NetworksConfig,
    networks: &[Network],
    wanted: &mut DesiredDevices,
) {
    for network in networks {
        let (Some(options), Ok(port)) = (DhcpOptions::from_network(network), u16::try_from(network.port))
        else {
            tracing::warn!(
                network = network.name,
                "this host is its gateway, but the network has no subnet"
            );
            continue;
        };
        let vxlan = (network.kind() == NetworkKind::Vxlan).then_some((network.vni, port));
        let as_nic = Nic::placeholder(&network.name, vxlan, network.mtu);
        let Some(bridge) = add_segment(names, config, &as_nic, wanted) else {
            continue;
        };
        let [name, port] = names.gateway(&as_nic, options.gateway, options.prefix);
        let gateway = Gateway {
            port: port.clone(),
            bridge: bridge.clone(),
            mac: names.gateway_mac(&network.name),
            address: options.gateway,
            prefix: options.prefix,
            mtu: network.mtu,
        };
        wanted.ports.insert(port, bridge);
        wanted.gateways.insert(name, gateway);
    }
}

/// Adds the bridge of the NIC's network to the desired devices, with its tunnel or uplink. Returns its name.
fn add_segment(
    names: &Names,
    config: &NetworksConfig,
    nic: &Nic,
    wanted: &mut DesiredDevices,
) -> Option<String> {
    let own = names.bridge(nic);
    if let Some((vni, port)) = nic.vxlan {
        let underlay = config.vxlan.as_ref()?;
        let tunnel = names.vxlan(nic, underlay.address);
        let vxlan = Vxlan {
            network: nic.network.clone(),
            vni,
            port,
            local: underlay.address,
            dev: underlay.dev.clone(),
            mtu: nic.mtu,
        };
        wanted.vxlans.insert(tunnel.clone(), vxlan);
        wanted.ports.insert(tunnel, own.clone());
    } else if let Some((trunk, number)) = &nic.vlan {
        let bridge = config.bridges.get(trunk)?;
        // A VLAN of a network without an uplink has no uplink either.
        if let Some(trunk) = bridge.bridge.as_ref().or(bridge.uplink.as_ref()) {
            let vlan = Vlan {
                trunk: trunk.clone(),
                number: *number,
            };
            let name = names.vlan(&vlan.trunk, vlan.number);
            wanted.vlans.insert(name.clone(), vlan);
            wanted.ports.insert(name, own.clone());
        }
    } else {
        let bridge = config.bridges.get(&nic.network)?;
        if let Some(existing) = &bridge.bridge {
            return Some(existing.clone());
        }
        if let Some(uplink) = &bridge.uplink {
            wanted.ports.insert(uplink.clone(), own.clone());
        }
    }
    wanted.bridges.insert(own.clone(), nic.mtu);
    Some(own)
}

/// The MAC of a TAP whose guest has `mac`. It is high, because a bridge without a fixed MAC takes the lowest MAC of its
/// ports, and an existing bridge must keep its uplink's MAC.
fn port_mac(mac: [u8; MAC_BYTES]) -> [u8; MAC_BYTES] {
    let first = if mac[0] == 0xfe { 0xfa } else { 0xfe };
    [first, mac[1], mac[2], mac[3], mac[4], mac[5]]
}

/// One change of a device.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Create a bridge and set it up.
    MakeBridge(String, u32),
    /// Create a tunnel and leave it down.
    MakeVxlan(String, Vxlan),
    /// Create a VLAN device and leave it down.
    MakeVlan(String, Vlan),
    /// Create a TAP and leave it down.
    MakeTap(String, Tap),
    /// Create a gateway's veth pair and leave its bridge port down.
    MakeGateway(String, Gateway),
    /// Make a device a port of a bridge and set it up.
    Attach {
        /// The device to attach.
        port: Link,
        /// The bridge's interface index.
        bridge: u32,
    },
    /// Restore a device's MAC. udev replaces the MAC of a new device, possibly after the agent has set it.
    SetMac(Link, [u8; MAC_BYTES]),
    /// Take a device out of its bridge.
    Detach(Link),
    /// Set a device up.
    Up(Link),
    /// Set a TAP down, so that no frame passes.
    Down(Link),
    /// Give a TAP the MTU of the bridge that it moves to.
    SetMtu(Link, u32),
    /// Remove a device that the agent created.
    Remove(Link),
}

/// Returns the next steps, and an error for each device that cannot be created. Dependent steps are returned by a later
/// call: devices are created first, then attached to their bridges.
pub fn steps(
    names: &Names,
    wanted: &DesiredDevices,
    links: &[Link],
) -> (Vec<Step>, BTreeMap<String, String>) {
    let by_name: BTreeMap<&str, &Link> = links.iter().map(|link| (link.name.as_str(), link)).collect();
    // Detach former uplinks first, or they would form a loop with the new uplink or keep the network connected to the LAN.
    let strays = strays(names, wanted, links);
    let mut steps: Vec<Step> = strays.iter().map(|link| Step::Detach((*link).clone())).collect();
    let has_stray = |bridge: &Link| strays.iter().any(|stray| stray.master == Some(bridge.index));
    let mut problems = BTreeMap::new();
    for (name, mtu) in &wanted.bridges {
        match by_name.get(name.as_str()) {
            None => steps.push(Step::MakeBridge(name.clone(), *mtu)),
            Some(bridge) if !bridge.up => steps.push(Step::Up((*bridge).clone())),
            Some(_) => {}
        }
    }
    for (name, vxlan) in &wanted.vxlans {
        if !by_name.contains_key(name.as_str()) {
            steps.push(Step::MakeVxlan(name.clone(), vxlan.clone()));
        }
    }
    for (name, vlan) in &wanted.vlans {
        if !by_name.contains_key(name.as_str()) {
            steps.push(Step::MakeVlan(name.clone(), vlan.clone()));
        }
    }
    for (name, gateway) in &wanted.gateways {
        if !by_name.contains_key(name.as_str()) {
            steps.push(Step::MakeGateway(name.clone(), gateway.clone()));
        }
    }
    let gateway_macs = wanted.gateways.iter().map(|(name, gateway)| (name, gateway.mac));
    let tap_macs = wanted.taps.iter().map(|(name, tap)| (name, tap.mac));
    for (name, mac) in gateway_macs.chain(tap_macs) {
        let differs = |link: &&&Link| link.up && link.mac.is_some_and(|has| has != mac);
        if let Some(link) = by_name.get(name.as_str()).filter(differs) {
            steps.push(Step::SetMac((*link).clone(), mac));
        }
    }
    for (name, tap) in &wanted.taps {
        let bridge = wanted
            .ports
            .get(name)
            .and_then(|bridge| by_name.get(bridge.as_str()));
        // A bridge takes the lowest MTU of its ports, so a TAP must not lower the MTU of one of the host's own bridges.
        let mtu = || {
            let existing = bridge.filter(|bridge| !names.owns(&bridge.name));
            existing.map_or(tap.mtu, |bridge| mtu_of(names, bridge, links).max(tap.mtu))
        };
        match by_name.get(name.as_str()) {
            None => steps.push(Step::MakeTap(
                name.clone(),
                Tap {
                    mtu: mtu(),
                    ..tap.clone()
                },
            )),
            // An earlier agent did not finish this TAP and it was never up, so no VMM uses it.
            Some(half) if !half.has_alias && !half.up => steps.push(Step::Remove((*half).clone())),
            Some(link) => {
                let moves =
                    wanted.ports.contains_key(name) && link.master != bridge.map(|bridge| bridge.index);
                if link.up && (moves || link.master.is_none() || wanted.down.contains(name)) {
                    steps.push(Step::Down((*link).clone()));
                }
                if moves && link.mtu < mtu() {
                    steps.push(Step::SetMtu((*link).clone(), mtu()));
                }
            }
        }
        // An unplugged TAP stays down: if it were up and on no bridge, its frames would reach the host.
        if wanted.unplugged.contains(name) {
            continue;
        }
        if !wanted.ports.contains_key(name) {
            problems.insert(
                name.clone(),
                "its network is not in this host's configuration".to_owned(),
            );
        }
    }
    for (name, bridge_name) in &wanted.ports {
        let made = names.owns(name);
        let Some(port) = by_name.get(name.as_str()) else {
            if !made {
                problems.insert(bridge_name.clone(), format!("no interface is named {name}"));
            }
            continue;
        };
        let Some(bridge) = by_name.get(bridge_name.as_str()) else {
            if !names.owns(bridge_name) {
                problems.insert(name.clone(), format!("no interface is named {bridge_name}"));
            }
            continue;
        };
        match port.master {
            _ if wanted.down.contains(name) => {}
            Some(master) if master == bridge.index && port.up => {}
            // A device that is not the agent's is never taken out of a foreign bridge.
            Some(master) if master != bridge.index && !made => {
                problems.insert(bridge_name.clone(), format!("{name} is a port of something else"));
            }
            _ if !bridge.is_bridge => {
                problems.insert(name.clone(), format!("{bridge_name} is no bridge"));
            }
            _ if !made && has_stray(bridge) => {
                let message = format!("{name} waits until the uplink before it has left");
                problems.insert(bridge_name.clone(), message);
            }
            _ => steps.push(Step::Attach {
                port: (*port).clone(),
                bridge: bridge.index,
            }),
        }
    }
    let tap_prefix = names.tap_prefix();
    let is_wanted = |name: &String| {
        wanted.bridges.contains_key(name)
            || wanted.vxlans.contains_key(name)
            || wanted.vlans.contains_key(name)
            || wanted.taps.contains_key(name)
            || wanted.gateways.contains_key(name)
            || wanted.gateways.values().any(|gateway| gateway.port == *name)
            || (wanted.keep_all_taps && name.starts_with(&tap_prefix))
    };
    let unwanted = links
        .iter()
        .filter(|link| names.owns(&link.name) && !is_wanted(&link.name));
    steps.extend(unwanted.cloned().map(Step::Remove));
    (steps, problems)
}

/// The MTU that an existing bridge would have without the ports that the agent created.
fn mtu_of(names: &Names, bridge: &Link, links: &[Link]) -> u32 {
    let of_others = links
        .iter()
        .filter(|link| link.master == Some(bridge.index) && !names.owns(&link.name));
    of_others.map(|link| link.mtu).min().unwrap_or(bridge.mtu)
}

/// Foreign devices that are unwanted ports of the agent's bridges. Other steps move or remove the agent's own devices.
fn strays<'a>(names: &Names, wanted: &DesiredDevices, links: &'a [Link]) -> Vec<&'a Link> {
    let bridge_of = |link: &Link| {
        let bridge = links.iter().find(|bridge| link.master == Some(bridge.index))?;
        wanted.bridges.contains_key(&bridge.name).then_some(&bridge.name)
    };
    let is_stray = |link: &&Link| {
        let bridge = bridge_of(link);
        !names.owns(&link.name) && bridge.is_some() && bridge != wanted.ports.get(&link.name)
    };
    links.iter().filter(is_stray).collect()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::super::config::{BridgeConfig, VxlanConfig};
    use super::*;

    fn config() -> NetworksConfig {
        let bridge = |bridge: Option<&str>, uplink: Option<&str>| BridgeConfig {
            bridge: bridge.map(str::to_owned),
            uplink: uplink.map(str::to_owned),
        };
        NetworksConfig {
            bridges: [
                ("lan".to_owned(), bridge(Some("br0"), None)),
                ("dmz".to_owned(), bridge(None, Some("eth1"))),
                ("own".to_owned(), bridge(None, None)),
            ]
            .into(),
            vxlan: Some(VxlanConfig {
                address: [10, 0, 0, 1].into(),
                dev: None,
            }),
        }
    }

    fn nic(names: &Names, key: &VmmId, at: usize, network: &str) -> Nic {
        let mac = [0x52, 0x54, 0, 0, 0, u8::try_from(at).unwrap()];
        Nic {
            tap: names.tap(key, mac, 0),
            mac,
            vlan: network
                .strip_prefix("vlan-of-")
                .map(|trunk| (trunk.to_owned(), 20)),
            ..Nic::placeholder(network, (network == "wide").then_some((7, 4789)), 1400)
        }
    }

    fn with_nat() -> Network {
        Network {
            name: "nat0".into(),
            kind: NetworkKind::Vxlan.into(),
            nat: true,
            vni: 8,
            port: 4789,
            mtu: 1400,
            subnet: "10.70.0.0/24".into(),
            gateway: "10.70.0.1".into(),
            ..Network::default()
        }
    }

    fn tap(names: &Names, key: &VmmId, at: usize) -> String {
        nic(names, key, at, "").tap
    }

    fn link(index: u32, name: &str) -> Link {
        Link {
            index,
            name: name.into(),
            is_bridge: name.starts_with("br"),
            has_alias: true,
            mtu: 1_500,
            ..Link::default()
        }
    }

    /// Applies the step as a kernel would.
    fn apply(links: &mut Vec<Link>, step: &Step) {
        let next = links.iter().map(|link| link.index).max().unwrap_or(0) + 1;
        match step {
            Step::MakeBridge(name, _) => links.push(Link {
                is_bridge: true,
                up: true,
                ..link(next, name)
            }),
            Step::MakeVxlan(name, _) | Step::MakeVlan(name, _) | Step::MakeTap(name, _) => {
                links.push(link(next, name));
            }
            Step::MakeGateway(name, gateway) => {
                links.push(Link {
                    up: true,
                    ..link(next, name)
                });
                links.push(link(next + 1, &gateway.port));
            }
            Step::Attach { port, bridge } => {
                let link = links.iter_mut().find(|link| link.index == port.index).unwrap();
                (link.master, link.up) = (Some(*bridge), true);
            }
            Step::Detach(which) => {
                links
                    .iter_mut()
                    .find(|link| link.index == which.index)
                    .unwrap()
                    .master = None;
            }
            Step::SetMac(which, mac) => {
                links.iter_mut().find(|l| l.index == which.index).unwrap().mac = Some(*mac);
            }
            Step::Up(which) => links.iter_mut().find(|l| l.index == which.index).unwrap().up = true,
            Step::Down(which) => links.iter_mut().find(|l| l.index == which.index).unwrap().up = false,
            Step::SetMtu(which, mtu) => links.iter_mut().find(|l| l.index == which.index).unwrap().mtu = *mtu,
            Step::Remove(which) => {
                links.retain(|link| link.index != which.index);
                for link in links.iter_mut().filter(|link| link.master == Some(which.index)) {
                    link.master = None;
                }
            }
        }
    }

    fn reconcile(names: &Names, wanted: &DesiredDevices, links: &mut Vec<Link>) -> BTreeMap<String, String> {
        for _ in 0..4 {
            let (steps, problems) = steps(names, wanted, links);
            if steps.is_empty() {
                return problems;
            }
            steps.iter().for_each(|step| apply(links, step));
        }
        panic!("never settled: {wanted:?} {links:?}");
    }

    #[test]
    fn unplugged_tap_is_down_and_unbridged_even_without_its_network() {
        let names = Names::new("c", "host1");
        let key = VmmId::start("vm1", 1);
        let unplugged = |network| Nic {
            unplugged: true,
            ..nic(&names, &key, 1, network)
        };
        for network in ["lan", "wide", "unknown"] {
            let runs = BTreeMap::from([(key.clone(), vec![unplugged(network)])]);
            let wanted = desired_devices(&names, &config(), &runs);
            let mut links = vec![link(1, "br0")];
            for _ in 0..4 {
                let (steps, problems) = steps(&names, &wanted, &links);
                assert!(problems.is_empty(), "{problems:?}");
                steps.iter().for_each(|step| apply(&mut links, step));
            }
            assert_eq!(steps(&names, &wanted, &links).0, []);
            assert_eq!(links.len(), 2, "{links:?}");
            assert!(!links[1].up && links[1].master.is_none());
        }
    }

    #[test]
    fn old_uplink_is_detached_before_the_new_uplink_is_attached() {
        let names = Names::new("c", "host1");
        let key = VmmId::start("vm1", 1);
        let runs = BTreeMap::from([(key.clone(), vec![nic(&names, &key, 0, "dmz")])]);
        let mut links = vec![link(1, "eth1"), link(2, "eth2")];
        reconcile(&names, &desired_devices(&names, &config(), &runs), &mut links);
        assert!(links[0].master.is_some());
        let mut changed = config();
        changed.bridges.get_mut("dmz").unwrap().uplink = Some("eth2".to_owned());
        let wanted = desired_devices(&names, &changed, &runs);
        while links[1].master.is_none() {
            let (steps, _) = steps(&names, &wanted, &links);
            assert!(!steps.is_empty(), "{links:?}");
            for step in &steps {
                apply(&mut links, step);
                assert!(
                    links[0].master.is_none() || links[1].master.is_none(),
                    "a loop: {links:?}"
                );
            }
        }
    }

    #[test]
    fn tap_is_set_down_and_given_the_new_mtu_before_changing_bridges() {
        let (names, key) = (Names::new("c", "host1"), VmmId::start("vm1", 1));
        let wanted = |network| {
            let runs = BTreeMap::from([(key.clone(), vec![nic(&names, &key, 0, network)])]);
            desired_devices(&names, &config(), &runs)
        };
        let mut links = vec![Link {
            mtu: 9000,
            ..link(1, "br0")
        }];
        reconcile(&names, &wanted("own"), &mut links);
        for (network, is_held) in [("own", false), ("lan", true)] {
            let mut refused = wanted(network);
            refused.hold_back([tap(&names, &key, 0)].iter(), &links);
            assert_eq!(
                !refused.down.is_empty(),
                is_held,
                "with refused rules in {network}"
            );
        }
        let (steps, _) = steps(&names, &wanted("lan"), &links);
        assert!(
            matches!(
                steps[..],
                [
                    Step::Down(_),
                    Step::SetMtu(_, 9000),
                    Step::Attach { bridge: 1, .. },
                    Step::Remove(_)
                ]
            ),
            "{steps:?}"
        );
    }

    #[test]
    fn device_names_are_unique_and_within_the_length_limit() {
        let (one, other) = (Names::new("c", "host1"), Names::new("c", "host2"));
        let key = VmmId::start(&"v".repeat(63), u64::MAX);
        let of = |key: &VmmId, at: u8, revision| one.tap(key, [0x52, 0x54, 0, 0, 0, at], revision);
        let name = of(&key, 0, 0);
        assert_eq!(name.len(), 15);
        assert!(one.owns(&name) && !other.owns(&name));
        let target = VmmId::incoming(&key.vm, u64::MAX, "m1");
        let all = [name, of(&key, 1, 0), of(&key, 0, 1), of(&target, 0, 0)];
        assert_eq!(BTreeSet::from(all).len(), 4);
    }

    #[test]
    fn network_devices_exist_only_while_the_network_has_nics() {
        let names = Names::new("c", "host1");
        let (one, other) = (VmmId::start("vm1", 1), VmmId::start("vm2", 1));
        let mut links = vec![
            link(1, "lo"),
            link(2, "br0"),
            link(3, "eth1"),
            link(4, "dvother0"),
        ];
        let before = links.clone();
        let mut runs = BTreeMap::from([
            (
                one.clone(),
                vec![nic(&names, &one, 0, "lan"), nic(&names, &one, 1, "wide")],
            ),
            (
                other.clone(),
                vec![nic(&names, &other, 0, "wide"), nic(&names, &other, 1, "dmz")],
            ),
        ]);
        let problems = reconcile(&names, &desired_devices(&names, &config(), &runs), &mut links);
        assert_eq!(problems, BTreeMap::new());
        let master = |links: &[Link], name: &str| {
            let master = links.iter().find(|link| link.name == name).unwrap().master;
            let bridge = links.iter().find(|link| Some(link.index) == master);
            bridge.map(|link| link.name.clone())
        };
        assert_eq!(master(&links, &tap(&names, &one, 0)).as_deref(), Some("br0"));
        assert_eq!(
            master(&links, &tap(&names, &one, 1)),
            master(&links, &tap(&names, &other, 0))
        );
        assert_eq!(master(&links, "eth1"), master(&links, &tap(&names, &other, 1)));
        assert_eq!(
            links.len(),
            before.len() + 4 + 2 + 1,
            "four TAPs, two bridges, a tunnel"
        );
        runs.remove(&other);
        reconcile(&names, &desired_devices(&names, &config(), &runs), &mut links);
        assert_eq!(
            (links.len(), master(&links, "eth1")),
            (before.len() + 2 + 1 + 1, None)
        );
        runs.clear();
        reconcile(&names, &desired_devices(&names, &config(), &runs), &mut links);
        for link in &mut links {
            link.up = false; // The uplink stays up.
        }
        assert_eq!(links, before);
    }

    #[test]
    fn conflicts_are_reported_per_device_and_foreign_devices_are_kept() {
        let names = Names::new("c", "host1");
        let key = VmmId::start("vm1", 1);
        let all = ["lan", "dmz", "none"];
        let nics: Vec<Nic> = all
            .iter()
            .enumerate()
            .map(|(at, n)| nic(&names, &key, at, n))
            .collect();
        let wanted = desired_devices(&names, &config(), &BTreeMap::from([(key.clone(), nics.clone())]));
        let mut links = vec![
            link(7, "bond0"),
            Link {
                master: Some(7),
                ..link(3, "eth1")
            },
        ];
        let problems = reconcile(&names, &wanted, &mut links);
        assert!(
            problems[&nics[0].tap].contains("no interface is named br0"),
            "{problems:?}"
        );
        assert!(problems[&names.bridge(&nics[1])].contains("eth1"), "{problems:?}");
        assert!(problems[&nics[2].tap].contains("configuration"), "{problems:?}");
        assert_eq!(links[1].master, Some(7));
    }

    proptest! {
        /// Starts from arbitrary devices that a killed agent could have left.
        #[test]
        fn plan_converges_from_any_state_and_keeps_foreign_devices(
            runs in proptest::collection::btree_map((1_u64..4, any::<bool>()), proptest::collection::vec(0_usize..7, 0..4), 0..4),
            there in proptest::collection::vec((0_usize..4, 0_usize..7, any::<bool>()), 0..6),
            strange in proptest::collection::btree_set("dv[a-z]{1,4}|tap[0-9]", 0..3),
            is_gateway in any::<bool>(),
        ) {
            let names = Names::new("c", "host1");
            let networks = ["lan", "dmz", "own", "wide", "vlan-of-lan", "vlan-of-dmz", "vlan-of-own"];
            let runs: BTreeMap<VmmId, Vec<Nic>> = runs.into_iter().map(|((epoch, arrived), on)| {
                let key = if arrived { VmmId::incoming("vm1", epoch, "m1") } else { VmmId::start("vm1", epoch) };
                let nics = on.iter().enumerate().map(|(at, on)| nic(&names, &key, at, networks[*on])).collect();
                (key, nics)
            }).collect();
            let mut links = vec![link(1, "lo"), link(2, "br0"), link(3, "eth1")];
            links.extend((10..).zip(&strange).map(|(index, name)| link(index, name)));
            let others = links.len();
            for (index, (epoch, on, up)) in (20..).zip(there) {
                let left = VmmId::start("vm1", u64::try_from(epoch).unwrap() + 1);
                let nic = nic(&names, &left, on, networks[on]);
                let name = if up { nic.tap.clone() } else { names.bridge(&nic) };
                if !links.iter().any(|link| link.name == name) {
                    links.push(Link { up, is_bridge: !up, ..link(index, &name) });
                }
            }
            let mut wanted = desired_devices(&names, &config(), &runs);
            if is_gateway {
                add_gateways(&names, &config(), &[with_nat()], &mut wanted);
            }
            let problems = reconcile(&names, &wanted, &mut links);
            prop_assert_eq!(problems, BTreeMap::new());
            for (name, gateway) in &wanted.gateways {
                let [end, port] = [name, &gateway.port].map(|name| links.iter().find(|link| link.name == *name).unwrap());
                prop_assert!(end.up && end.master.is_none() && port.master.is_some());
            }
            prop_assert_eq!(wanted.gateways.len(), usize::from(is_gateway));
            for nics in runs.values() {
                for nic in nics {
                    let tap = links.iter().find(|link| link.name == nic.tap).unwrap();
                    prop_assert!(tap.up && tap.master.is_some());
                }
            }
            prop_assert!(links.iter().filter(|link| !names.owns(&link.name)).count() == others);
            if runs.is_empty() && !is_gateway {
                prop_assert_eq!(links.len(), others);
            }
        }
    }
}
