//! Learns the addresses that guests use from their ARP and neighbour discovery: the cluster does not know addresses from a LAN's own DHCP server or that a
//! user has set. Pure. A guest can claim any address, so they are only shown to users.

use std::collections::VecDeque;
use std::net::IpAddr;

use smoltcp::wire::{
    ArpPacket, ArpRepr, EthernetFrame, EthernetProtocol, Icmpv6Message, Icmpv6Packet, Ipv6Packet,
};

/// Maximum number of addresses per NIC. The most recently seen are kept.
pub const ADDRESSES_MAX: usize = 8;

/// The address that the sender of the frame uses, or is about to.
pub fn sender(frame: &[u8]) -> Option<IpAddr> {
    let ethernet = EthernetFrame::new_checked(frame).ok()?;
    let ip: IpAddr = match ethernet.ethertype() {
        EthernetProtocol::Arp => {
            let packet = ArpPacket::new_checked(ethernet.payload()).ok()?;
            let ArpRepr::EthernetIpv4 {
                source_protocol_addr: sender,
                ..
            } = ArpRepr::parse(&packet).ok()?
            else {
                return None;
            };
            sender.into()
        }
        EthernetProtocol::Ipv6 => {
            let packet = Ipv6Packet::new_checked(ethernet.payload()).ok()?;
            let message = Icmpv6Packet::new_checked(packet.payload()).ok()?;
            match message.msg_type() {
                Icmpv6Message::NeighborAdvert => message.target_addr().into(),
                _ => packet.src_addr().into(),
            }
        }
        _ => return None,
    };
    (!ip.is_unspecified() && !ip.is_multicast() && !ip.is_loopback()).then_some(ip)
}

/// A NIC's addresses, from least to most recently seen.
#[derive(Clone, Debug, Default)]
pub struct Addresses(VecDeque<IpAddr>);

impl Addresses {
    /// Adds an address. Returns whether it is new.
    pub fn add(&mut self, ip: IpAddr) -> bool {
        let known = self.0.iter().position(|known| *known == ip);
        if let Some(at) = known {
            self.0.remove(at);
        } else if self.0.len() == ADDRESSES_MAX {
            self.0.pop_front();
        }
        self.0.push_back(ip);
        known.is_none()
    }

    /// The addresses, sorted so that the result does not depend on when each was seen.
    pub fn sorted(&self) -> Vec<String> {
        let mut sorted: Vec<IpAddr> = self.0.iter().copied().collect();
        sorted.sort_unstable();
        sorted.iter().map(IpAddr::to_string).collect()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const MAC: [u8; 6] = [0x52, 0x54, 0, 0, 0, 1];

    fn frame(kind: u16, payload: &[u8]) -> Vec<u8> {
        let mut frame = vec![0xff; 6];
        frame.extend(MAC);
        frame.extend(kind.to_be_bytes());
        frame.extend(payload);
        frame
    }

    fn arp(sender: [u8; 4]) -> Vec<u8> {
        let mut arp = vec![0, 1, 8, 0, 6, 4, 0, 1];
        arp.extend(MAC);
        arp.extend(sender);
        arp.extend([0, 0, 0, 0, 0, 0, 10, 0, 0, 9]);
        frame(0x0806, &arp)
    }

    /// Builds a neighbour discovery frame of the given type, sent by `source` for the address `target`.
    fn discovery(kind: u8, source: &str, target: &str) -> Vec<u8> {
        let [source, target] = [source, target].map(|ip| ip.parse::<std::net::Ipv6Addr>().unwrap().octets());
        let mut packet = vec![0x60, 0, 0, 0, 0, 24, 58, 255];
        packet.extend(source);
        packet.extend([0xff; 16]);
        packet.extend([kind, 0, 0, 0, 0, 0, 0, 0]);
        packet.extend(target);
        frame(0x86dd, &packet)
    }

    #[test]
    fn addresses_are_learned_from_arp_and_neighbour_discovery() {
        let seen = |frame: Vec<u8>| sender(&frame).map(|ip| ip.to_string());
        assert_eq!(seen(arp([10, 0, 0, 7])).unwrap(), "10.0.0.7");
        assert_eq!(seen(arp([0; 4])), None, "it asks whether it may");
        assert_eq!(seen(discovery(135, "fe80::7", "fe80::9")).unwrap(), "fe80::7");
        assert_eq!(
            seen(discovery(136, "fe80::7", "2001:db8::7")).unwrap(),
            "2001:db8::7"
        );
        assert_eq!(seen(discovery(135, "::", "2001:db8::7")), None);
        assert_eq!(seen(frame(0x0800, &[0; 40])), None);
    }

    #[test]
    fn most_recent_addresses_are_kept_and_reported_sorted() {
        let mut addresses = Addresses::default();
        let ip = |last: u8| IpAddr::from([10, 0, 0, last]);
        for last in (1..=9).rev() {
            assert!(addresses.add(ip(last)));
        }
        assert!(!addresses.add(ip(8)));
        let sorted = addresses.sorted();
        assert_eq!(sorted.len(), ADDRESSES_MAX);
        assert_eq!((sorted[0].as_str(), sorted[7].as_str()), ("10.0.0.1", "10.0.0.8"));
    }

    proptest! {
        #[test]
        fn arbitrary_guest_frame_causes_no_panic(
            flips in proptest::collection::vec((0usize..100, any::<u8>()), 0..6),
            length in 0usize..90,
            of_ipv6 in any::<bool>(),
        ) {
            let mut frame = if of_ipv6 { discovery(136, "fe80::7", "fe80::9") } else { arp([10, 0, 0, 7]) };
            let end = frame.len();
            flips.iter().for_each(|(at, byte)| frame[at % end] ^= byte);
            frame.truncate(length);
            sender(&frame);
        }
    }
}
