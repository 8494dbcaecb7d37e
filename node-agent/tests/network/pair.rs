//! Two guests on one bridge that exchange hand-made packets: the VM under test, and a peer that may use any address.

use std::net::IpAddr;

use drover_node_agent::network::plan::Nic;
use drover_node_agent::network::{NICS_FILE, Networks};
use drover_proto::v1::{FirewallRule, FirewallRules, VmDesired, VmFirewall};
use serde_json::json;

use super::support::*;

pub const VM: &str = "10.1.0.1";
pub const PEER: &str = "10.1.0.2";
pub const TCP: u8 = 6;
pub const UDP: u8 = 17;
pub const SYN: u8 = 0x02;
pub const ACK: u8 = 0x10;

pub async fn agent() -> Networks {
    Networks::new(&config("host1", &json!({"bridges": {"lan": {}, "dmz": {}}}))).await
}

/// Parses firewall rules. Each text is a service followed by its peers, separated by spaces.
pub fn rules(texts: &[impl AsRef<str>]) -> FirewallRules {
    let rules = texts.iter().map(|text| {
        let mut words = text.as_ref().split(' ').map(str::to_owned);
        FirewallRule {
            service: words.next().unwrap(),
            peers: words.collect(),
        }
    });
    FirewallRules {
        rules: rules.collect(),
    }
}

/// A policy that leaves the outbound direction open.
pub fn inbound(texts: &[&str]) -> VmFirewall {
    VmFirewall {
        inbound: Some(rules(texts)),
        outbound: None,
        revision: 1,
    }
}

/// Gives the agent a NIC as if an earlier agent had stored it.
pub fn add_stored(networks: &Networks, number: u8, nic: &Nic) {
    let folder = tempfile::tempdir().unwrap();
    std::fs::write(folder.path().join(NICS_FILE), serde_json::to_vec(&[nic]).unwrap()).unwrap();
    networks.add_vmm(&key(number), folder.path());
}

#[derive(Clone, Copy, Debug)]
pub struct Packet {
    pub protocol: u8,
    pub addresses: [IpAddr; 2],
    /// Source and destination port. For ICMP: the identifier and the type.
    pub ports: [u16; 2],
    pub flags: u8,
    /// The TCP sequence offset, in units of 16 MiB.
    pub progress: u8,
    /// The IPv4 TTL or IPv6 hop limit.
    pub hops: u8,
    pub vlan: Option<u16>,
    /// The target of an ICMPv6 neighbour message.
    pub target: u128,
}

/// The first packet of a connection.
pub fn packet(protocol: u8, from: (&str, u16), to: (&str, u16)) -> Packet {
    Packet {
        protocol,
        addresses: [from.0.parse().unwrap(), to.0.parse().unwrap()],
        ports: [from.1, to.1],
        flags: SYN,
        progress: 0,
        hops: 255,
        vlan: None,
        target: 0,
    }
}

impl Packet {
    pub fn reply(mut self) -> Self {
        self.addresses.reverse();
        match self.protocol {
            1 => self.ports[1] = 0,
            58 => self.ports[1] += 1,
            _ => self.ports.reverse(),
        }
        self.flags |= ACK;
        self
    }

    /// A packet after the handshake.
    pub fn later(self) -> Self {
        Self { flags: ACK, ..self }
    }

    pub fn tagged(self, vlan: u16) -> Self {
        Self {
            vlan: Some(vlan),
            ..self
        }
    }

    /// The Ethernet type and payload.
    fn frame(self) -> (u16, Vec<u8>) {
        let addresses = self.addresses.map(|address| match address {
            IpAddr::V4(address) => address.octets().to_vec(),
            IpAddr::V6(address) => address.octets().to_vec(),
        });
        let (addresses, protocol) = (addresses.concat(), self.protocol);
        let [[a, b], [c, d]] = self.ports.map(u16::to_be_bytes);
        let (sent, seen) = (u8::from(self.flags & SYN == 0), u8::from(self.flags & ACK != 0));
        let (mut body, at) = match protocol {
            TCP => (
                vec![
                    a,
                    b,
                    c,
                    d,
                    self.progress,
                    0,
                    0,
                    sent,
                    0,
                    0,
                    0,
                    seen,
                    0x50,
                    self.flags,
                    64,
                    0,
                    0,
                    0,
                    0,
                    0,
                ],
                16,
            ),
            1 | 58 => (
                [&[d, 0, 0, 0, a, b, 0, 0][..], &self.target.to_be_bytes()[..]].concat(),
                2,
            ),
            _ => (vec![a, b, c, d, 0, 8, 0, 0], 6),
        };
        let length = body.len() as u8;
        let covered = [&addresses[..], &[0, protocol, 0, length][..], &body[..]].concat();
        let sum = checksum(if protocol == 1 { &body } else { &covered });
        body[at..at + 2].copy_from_slice(&sum);
        let (kind, header) = if self.addresses[0].is_ipv4() {
            let mut header = [
                vec![0x45, 0, 0, 20 + length, 0, 0, 0, 0, self.hops, protocol, 0, 0],
                addresses,
            ]
            .concat();
            let sum = checksum(&header);
            header[10..12].copy_from_slice(&sum);
            (IPV4, header)
        } else {
            (
                0x86dd,
                [vec![0x60, 0, 0, 0, 0, length, protocol, self.hops], addresses].concat(),
            )
        };
        match self.vlan {
            Some(vlan) => (
                0x8100,
                [[vlan, kind].map(u16::to_be_bytes).concat(), header, body].concat(),
            ),
            None => (kind, [header, body].concat()),
        }
    }
}

fn checksum(bytes: &[u8]) -> [u8; 2] {
    let sum: u32 = bytes
        .chunks(2)
        .map(|word| u32::from(u16::from_be_bytes([word[0], word[1]])))
        .sum();
    (!((sum % 0xffff) as u16)).to_be_bytes()
}

pub struct Pair {
    number: u8,
    pub desired: VmDesired,
    pub vm: Guest,
    pub peer: Guest,
}

impl Pair {
    /// Creates the VMs `number` and `number + 1`. The first VM has the address [`VM`].
    pub async fn new(networks: &Networks, number: u8, network: &str) -> Self {
        let [mut desired, mut free] = [number, number + 1].map(|number| desired(number, &[network], false));
        desired.spec.as_mut().unwrap().nics[0].ip = VM.into();
        free.networks[0].allow_spoofing = true;
        let mut vm = Guest::open(&networks.attach(&key(number), &desired, false).await.unwrap()[0]);
        let mut peer = Guest::open(&networks.attach(&key(number + 1), &free, false).await.unwrap()[0]);
        vm.meet(&mut peer, [0; 4]);
        peer.meet(&mut vm, [0; 4]);
        Self {
            number,
            desired,
            vm,
            peer,
        }
    }

    /// Applies `self.desired` and waits until its rules are active.
    pub async fn update(&self, networks: &Networks) {
        networks
            .attach(&key(self.number), &self.desired, false)
            .await
            .unwrap();
    }

    pub async fn set(&mut self, networks: &Networks, firewall: VmFirewall) {
        self.desired.firewall = Some(firewall);
        self.update(networks).await;
    }

    pub fn receives(&mut self, packet: Packet) -> bool {
        passes(&mut self.peer, &mut self.vm, packet)
    }

    pub fn sends(&mut self, packet: Packet) -> bool {
        passes(&mut self.vm, &mut self.peer, packet)
    }
}

pub fn send(from: &mut Guest, to: &Guest, packet: Packet) {
    let (kind, payload) = packet.frame();
    from.send(to.mac, kind, &payload);
}

/// Counts the frames that `to` has received. `from` sends an ARP frame, which is never filtered, as an end marker.
pub fn arrived(from: &mut Guest, to: &mut Guest) -> usize {
    let end = [arp(1, from.mac, [0; 4]), b"the end".to_vec()].concat();
    from.send(to.mac, ARP, &end);
    to.until(b"the end").len() - 1
}

fn passes(from: &mut Guest, to: &mut Guest, packet: Packet) -> bool {
    send(from, to, packet);
    arrived(from, to) > 0
}
