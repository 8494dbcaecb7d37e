//! The NICs of a VMM as the agent keeps them, and the names of the devices that are made for them. Pure.

use std::net::{IpAddr, Ipv4Addr};

use drover_proto::firewall::{Cidr, VlanRange};
use drover_proto::v1::{Network, NetworkKind, VmNic};
use drover_proto::{ApiError, Code};
use serde::{Deserialize, Serialize};

use super::dhcp::DhcpOptions;
use super::policy::Policy;
use crate::vmm::id::{VmmId, is_name};

/// Maximum number of NICs per VM: the controllers' limit plus those that a clone's guest has yet to release.
pub const NICS_MAX: usize = 8;
/// Length of a MAC address, in bytes.
pub(super) const MAC_BYTES: usize = 6;

/// A VMM's NIC, with all settings that an agent needs to recreate its devices before it has a desired state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Nic {
    /// The name of the NIC's TAP device.
    pub tap: String,
    /// The guest's MAC.
    pub mac: [u8; MAC_BYTES],
    /// The guest's address, where the network has a subnet.
    pub ip: Option<Ipv4Addr>,
    /// The network's name.
    pub network: String,
    /// The VNI and UDP port, for a VXLAN network.
    pub vxlan: Option<(u32, u16)>,
    /// The network's MTU, bytes.
    pub mtu: u32,
    /// Whether the guest may send with any source address.
    pub allow_spoofing: bool,
    /// The revision of the specification that added the NIC; 0: created with the VM.
    #[serde(default)]
    pub revision: u64,
    /// The NIC's slot; 0: assigned by position.
    #[serde(default)]
    pub slot: u32,
    /// Whether the TAP is multi-queue, so that the VMM and the guest can use more than one queue.
    #[serde(default)]
    pub several: bool,
    /// Whether the NIC is on no bridge: a clone's guest still has it, but its addresses belong to the original VM.
    #[serde(default)]
    pub unplugged: bool,
    /// The parent network on this host and the VLAN ID, for a VLAN network.
    #[serde(default)]
    pub vlan: Option<(String, u16)>,
    /// Whether the guest's VLAN tags and DHCP replies are dropped, unless the next two fields allow them.
    #[serde(default)]
    pub guarded: bool,
    /// Whether the guest may send VLAN-tagged frames despite [`Nic::guarded`].
    #[serde(default)]
    pub allow_vlan_tags: bool,
    /// Whether the guest may send DHCP replies despite [`Nic::guarded`].
    #[serde(default)]
    pub allow_dhcp_server: bool,
    /// The DHCP options for the guest; `None` if the agent does not answer its DHCP requests.
    #[serde(default)]
    pub dhcp: Option<DhcpOptions>,
    /// Whether the TAP is down, so that no frame passes.
    #[serde(default)]
    pub link_down: bool,
    /// Further addresses that the guest may send from.
    #[serde(default, with = "texts")]
    pub addresses: Vec<Cidr>,
    /// Further MACs that the guest may send from.
    #[serde(default)]
    pub macs: Vec<[u8; MAC_BYTES]>,
    /// The first and last number of each range of VLANs that the guest may use. Empty: the network decides.
    #[serde(default)]
    pub vlans: Vec<(u16, u16)>,
    /// The gateway's address, if that is the guest's name server.
    #[serde(default)]
    pub name_server: Option<Ipv4Addr>,
    /// The rules of the VM's firewall policies; `None` if the VM has no policy.
    #[serde(default)]
    pub policy: Option<Policy>,
    /// The connection tracking zone of its network on this host; 0: none has been chosen yet.
    #[serde(default)]
    pub zone: u16,
}

impl Nic {
    /// A placeholder NIC that represents a network and belongs to no VM.
    pub(super) fn placeholder(network: &str, vxlan: Option<(u32, u16)>, mtu: u32) -> Self {
        Self {
            tap: String::new(),
            mac: [0; MAC_BYTES],
            ip: None,
            network: network.to_owned(),
            vxlan,
            mtu,
            allow_spoofing: false,
            revision: 0,
            slot: 0,
            several: false,
            unplugged: false,
            vlan: None,
            guarded: true,
            allow_vlan_tags: false,
            allow_dhcp_server: false,
            dhcp: None,
            link_down: false,
            addresses: Vec::new(),
            macs: Vec::new(),
            vlans: Vec::new(),
            name_server: None,
            policy: None,
            zone: 0,
        }
    }

    /// The MAC as text.
    pub fn mac_text(&self) -> String {
        self.mac.map(|byte| format!("{byte:02x}")).join(":")
    }
}

/// The names of this agent's devices. Names are limited to 15 characters (IFNAMSIZ), so they use digests.
#[derive(Clone, Debug)]
pub struct Names {
    prefix: String,
    cluster: String,
    seed: String,
}

impl Names {
    /// The device naming scheme for the agent on `host`.
    pub fn new(cluster: &str, host: &str) -> Self {
        let seed = format!("{cluster}/{host}");
        Self {
            prefix: format!("dv{}", digest(&seed, 4)),
            cluster: cluster.to_owned(),
            seed,
        }
    }

    /// The prefix of all names.
    pub fn prefix(&self) -> &str {
        &self.prefix
    }

    /// Whether the device `name` was created by this host's agent, possibly before a restart.
    pub fn owns(&self, name: &str) -> bool {
        name.starts_with(&self.prefix)
    }

    /// The prefix of the TAPs' names.
    pub fn tap_prefix(&self) -> String {
        format!("{}t", self.prefix)
    }

    /// The TAP of a VMM's NIC. No other NIC of the VMM ever gets this name, not even a later one with the same MAC.
    pub fn tap(&self, key: &VmmId, mac: [u8; MAC_BYTES], revision: u64) -> String {
        self.name('t', &format!("{key}/{mac:02x?}/{revision}"))
    }

    pub(super) fn bridge(&self, nic: &Nic) -> String {
        let mut what = format!("{}/{:?}/{}", nic.network, nic.vxlan, nic.mtu);
        if let Some((trunk, number)) = &nic.vlan {
            what += &format!("/{trunk}/{number}");
        }
        self.name('b', &what)
    }

    /// The names of a NAT gateway's veth pair: the gateway device and its bridge port.
    pub(super) fn gateway(&self, nic: &Nic, address: Ipv4Addr, prefix: u8) -> [String; 2] {
        let what = format!("{}/{:?}/{}/{address}/{prefix}", nic.network, nic.vxlan, nic.mtu);
        ['g', 'p'].map(|kind| self.name(kind, &what))
    }

    /// The MAC of the network's gateway: the same on all hosts, and never assigned to a VM.
    pub fn gateway_mac(&self, network: &str) -> [u8; MAC_BYTES] {
        let hash = blake3::hash(format!("{}/{network}", self.cluster).as_bytes());
        let [a, b, c, d, ..] = *hash.as_bytes();
        [0x56, 0x54, a, b, c, d]
    }

    pub(super) fn vlan(&self, trunk: &str, number: u16) -> String {
        self.name('v', &format!("{trunk}/{number}"))
    }

    pub(super) fn vxlan(&self, nic: &Nic, local: IpAddr) -> String {
        self.name(
            'x',
            &format!("{}/{:?}/{}/{local}", nic.network, nic.vxlan, nic.mtu),
        )
    }

    fn name(&self, kind: char, what: &str) -> String {
        format!(
            "{}{kind}{}",
            self.prefix,
            digest(&format!("{}/{what}", self.seed), 8)
        )
    }
}

/// The first `chars` characters of a digest, five bits each.
fn digest(text: &str, chars: usize) -> String {
    const DIGITS: &[u8; 32] = b"abcdefghijklmnopqrstuvwxyz234567";
    let hash = blake3::hash(text.as_bytes());
    let digits = hash.as_bytes().iter().take(chars);
    digits
        .map(|byte| char::from(DIGITS[usize::from(byte % 32)]))
        .collect()
}

/// Builds a VMM's NICs from its VM's desired state, without firewall policies. `several` selects multi-queue TAPs.
///
/// # Errors
/// `network_unavailable`, with the value that is invalid.
pub fn nics(
    names: &Names,
    key: &VmmId,
    nics: &[VmNic],
    networks: &[Network],
    several: bool,
) -> Result<Vec<Nic>, ApiError> {
    let bad = |what: String| ApiError::new(Code::NetworkUnavailable, format!("{key}: {what}")).field("nics");
    if nics.len() > NICS_MAX {
        return Err(bad(format!("{} NICs; at most {NICS_MAX}", nics.len())));
    }
    let parse_mac = |text: &String| mac(text).ok_or_else(|| bad(format!("{text:?} is no MAC")));
    let one = |nic: &VmNic| {
        let mac = parse_mac(&nic.mac)?;
        let network = networks.iter().find(|network| network.name == nic.network);
        let network = network
            .filter(|network| is_name(&network.name))
            .ok_or_else(|| bad(format!("desired without its network {:?}", nic.network)))?;
        let ip = match nic.ip.as_str() {
            "" => None,
            ip => Some(
                ip.parse()
                    .map_err(|_| bad(format!("{ip:?} is no IPv4 address")))?,
            ),
        };
        let vxlan = (network.kind() == NetworkKind::Vxlan).then_some((network.vni, network.port));
        let port = |(vni, port)| {
            let port = u16::try_from(port).map_err(|_| bad(format!("{port} is no UDP port")));
            port.map(|port| (vni, port))
        };
        let vlan = (!network.trunk.is_empty()).then(|| {
            let number = u16::try_from(network.vlan);
            let number = number.map_err(|_| bad(format!("{} is no VLAN", network.vlan)));
            number.map(|number| (network.trunk.clone(), number))
        });
        let address = |text: &String| text.parse::<Cidr>().map_err(|error| bad(error.to_string()));
        let range = |text: &String| match text.parse::<VlanRange>() {
            Ok(range) => Ok((range.first, range.last)),
            Err(error) => Err(bad(error.to_string())),
        };
        Ok(Nic {
            tap: names.tap(key, mac, nic.attach_revision),
            mac,
            ip,
            network: network.name.clone(),
            vxlan: vxlan.map(port).transpose()?,
            mtu: network.mtu,
            allow_spoofing: network.allow_spoofing,
            revision: nic.attach_revision,
            slot: nic.slot,
            several,
            unplugged: nic.unplugged,
            vlan: vlan.transpose()?,
            guarded: network.guarded,
            allow_vlan_tags: network.allow_vlan_tags,
            allow_dhcp_server: network.allow_dhcp_server,
            dhcp: DhcpOptions::from_network(network),
            link_down: nic.link_down,
            addresses: nic.addresses.iter().map(address).collect::<Result<_, _>>()?,
            macs: nic.macs.iter().map(parse_mac).collect::<Result<_, _>>()?,
            vlans: nic.vlans.iter().map(range).collect::<Result<_, _>>()?,
            name_server: network.gateway.parse().ok().filter(|_| network.resolves_names),
            policy: None,
            zone: 0,
        })
    };
    nics.iter().map(one).collect()
}

fn mac(text: &str) -> Option<[u8; MAC_BYTES]> {
    let bytes: Result<Vec<u8>, _> = text.split(':').map(|part| u8::from_str_radix(part, 16)).collect();
    let mac: [u8; MAC_BYTES] = bytes.ok()?.try_into().ok()?;
    (mac[0] & 1 == 0).then_some(mac)
}

/// Serializes addresses as strings.
mod texts {
    use drover_proto::firewall::Cidr;
    use serde::{Deserialize, Deserializer, Serializer};

    use super::super::policy::Text;

    pub fn serialize<S: Serializer>(addresses: &[Cidr], serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(addresses.iter().map(Text))
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<Cidr>, D::Error> {
        let texts = Vec::<Text<Cidr>>::deserialize(deserializer)?;
        Ok(texts.into_iter().map(|text| text.0).collect())
    }
}
