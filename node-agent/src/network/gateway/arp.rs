//! ARP requests that probe and announce addresses (RFC 5227). Pure.

use std::net::Ipv4Addr;

use smoltcp::wire::{
    ArpOperation, ArpPacket, ArpRepr, EthernetAddress, EthernetFrame, EthernetProtocol, EthernetRepr,
};

/// The addresses in an ARP packet.
pub struct Arp {
    pub sender_mac: [u8; 6],
    pub sender: Ipv4Addr,
    pub target_mac: [u8; 6],
    pub target: Ipv4Addr,
}

impl Arp {
    pub fn announcement(mac: [u8; 6], address: Ipv4Addr) -> Self {
        Self {
            sender_mac: mac,
            sender: address,
            target_mac: [0; 6],
            target: address,
        }
    }

    pub fn parse(frame: &[u8]) -> Option<Self> {
        let frame = EthernetFrame::new_checked(frame)
            .ok()
            .filter(|frame| frame.ethertype() == EthernetProtocol::Arp)?;
        let packet = ArpPacket::new_checked(frame.payload()).ok()?;
        let address = |bytes: &[u8]| <[u8; 4]>::try_from(bytes).ok().map(Ipv4Addr::from);
        Some(Self {
            sender_mac: packet.source_hardware_addr().try_into().ok()?,
            sender: address(packet.source_protocol_addr())?,
            target_mac: packet.target_hardware_addr().try_into().ok()?,
            target: address(packet.target_protocol_addr())?,
        })
    }

    /// Builds a broadcast request frame.
    pub fn request(&self) -> Vec<u8> {
        let arp = ArpRepr::EthernetIpv4 {
            operation: ArpOperation::Request,
            source_hardware_addr: EthernetAddress(self.sender_mac),
            source_protocol_addr: self.sender,
            target_hardware_addr: EthernetAddress(self.target_mac),
            target_protocol_addr: self.target,
        };
        let ethernet = EthernetRepr {
            src_addr: EthernetAddress(self.sender_mac),
            dst_addr: EthernetAddress::BROADCAST,
            ethertype: EthernetProtocol::Arp,
        };
        let mut frame = vec![0; ethernet.buffer_len() + arp.buffer_len()];
        let mut ethernet_frame = EthernetFrame::new_unchecked(&mut frame);
        ethernet.emit(&mut ethernet_frame);
        arp.emit(&mut ArpPacket::new_unchecked(ethernet_frame.payload_mut()));
        frame
    }
}
