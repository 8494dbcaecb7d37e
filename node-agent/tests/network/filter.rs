//! Tests the packet filter rules that need no connection tracking.

use std::net::IpAddr;

use drover_capabilities::Capability;
use drover_proto::Code;
use drover_proto::firewall::DECLARED;
use drover_proto::v1::NetworkPeers;

use super::pair::*;
use super::support::*;

#[test]
fn a_nic_uses_only_its_declared_addresses_macs_and_vlans() {
    in_namespace(async || {
        let networks = agent().await;
        let mut pair = Pair::new(&networks, 1, "lan").await;
        let nic = &mut pair.desired.spec.as_mut().unwrap().nics[0];
        nic.addresses = ["10.1.0.0/30", "10.1.0.50", "fd00::1", "fd01::/64"]
            .map(String::from)
            .into();
        nic.macs = vec!["52:54:00:00:00:09".into()];
        nic.vlans = ["10", "20-29", "25-35"].map(String::from).into();
        pair.update(&networks).await;
        for (source, allowed) in [
            (VM, true),
            ("10.1.0.3", true),
            ("10.1.0.50", true),
            ("10.1.0.51", false),
        ] {
            assert_eq!(
                pair.sends(packet(UDP, (source, 1), (PEER, 2))),
                allowed,
                "{source}"
            );
        }
        for (source, allowed) in [
            ("fd00::1", true),
            ("fd01::7", true),
            ("fe80::1", true),
            ("fd00::3", false),
        ] {
            assert_eq!(may_claim(&mut pair, source), [allowed; 2], "{source}");
        }
        for (vlan, allowed) in [(0, false), (10, true), (11, false), (35, true), (36, false)] {
            let tagged = packet(UDP, (VM, 1), (PEER, 2)).tagged(vlan);
            assert_eq!(
                [pair.sends(tagged), pair.receives(tagged.reply())],
                [allowed; 2],
                "{vlan}"
            );
        }
        for (source, frames) in [(mac(9), 1), (mac(8), 0)] {
            pair.vm
                .send_from(source, EVERYBODY, ARP, &arp(1, source, [10, 1, 0, 50]));
            assert_eq!(arrived(&mut pair.vm, &mut pair.peer), frames);
        }
    });
}

/// Whether the VM can send from the address, and whether it can advertise the address to its neighbours.
fn may_claim(pair: &mut Pair, source: &str) -> [bool; 2] {
    match source.parse().unwrap() {
        IpAddr::V4(address) => {
            pair.vm
                .send(EVERYBODY, ARP, &arp(1, pair.vm.mac, address.octets()));
            let announces = arrived(&mut pair.vm, &mut pair.peer) > 0;
            [pair.sends(packet(UDP, (source, 1), (PEER, 2))), announces]
        }
        IpAddr::V6(address) => {
            let mut advertisement = packet(58, ("fe80::1", 0), ("fd00::2", 136));
            advertisement.target = address.to_bits();
            [packet(UDP, (source, 1), ("fd00::2", 2)), advertisement].map(|packet| pair.sends(packet))
        }
    }
}

#[test]
fn filter_drops_source_addresses_declared_only_by_other_nics() {
    in_namespace(async || {
        let networks = agent().await;
        let mut pair = Pair::new(&networks, 1, "lan").await;
        let declared = |network: &str, addresses: &str| NetworkPeers {
            network: network.into(),
            selector: DECLARED.into(),
            addresses: addresses.split(' ').map(String::from).collect(),
            ..NetworkPeers::default()
        };
        networks.set_peers(&[
            declared("lan", "0.0.0.0 10.1.0.7 10.1.0.8 fd00::7 fd00::8 fe80::7"),
            declared("dmz", "10.1.0.9 fd00::9"),
        ]);
        for (own, allowed, refused) in [
            (
                "",
                "10.1.0.9 fd00::9 fe80::9",
                "10.1.0.7 10.1.0.8 fd00::7 fd00::8 fe80::7",
            ),
            (
                "10.1.0.7 fd00::7",
                "10.1.0.7 10.1.0.9 fd00::7",
                "10.1.0.8 fd00::8 fe80::7",
            ),
            ("0.0.0.0/0 fd00::/64", "10.1.0.8 fd00::8", "fe80::7"),
        ] {
            let nic = &mut pair.desired.spec.as_mut().unwrap().nics[0];
            (nic.ip, nic.addresses) = (String::new(), own.split_whitespace().map(String::from).collect());
            pair.update(&networks).await;
            for (sources, passes) in [(allowed, true), (refused, false)] {
                for source in sources.split(' ') {
                    assert_eq!(may_claim(&mut pair, source), [passes; 2], "{source} with {own:?}");
                }
            }
        }
        // The peer's NIC allows spoofing, so its packet arrives.
        assert!(pair.receives(packet(UDP, ("10.1.0.8", 1), (VM, 2))));
    });
}

#[test]
fn firewall_policy_requires_bridge_conntrack_support() {
    in_namespace(async || {
        let networks = agent().await;
        let supported = Capability::BridgeConntrack.missing().is_none();
        assert_eq!(
            networks.support().firewall == "ok",
            supported,
            "{:?}",
            networks.support()
        );
        let mut vm = desired(3, &["lan"], true);
        vm.firewall = Some(inbound(&[]));
        let refusal = networks.attach(&key(3), &vm, false).await.err();
        assert_eq!(
            refusal.map(|error| error.code),
            (!supported).then_some(Code::NetworkUnavailable)
        );
        let mut pair = Pair::new(&networks, 1, "lan").await;
        assert!(pair.sends(packet(UDP, (VM, 1), (PEER, 2))));
    });
}

#[test]
fn update_restores_flushed_filter_rules() {
    in_namespace(async || {
        let networks = agent().await;
        let mut pair = Pair::new(&networks, 1, "lan").await;
        let chain = format!(
            "flush chain bridge drover_{} from_guests",
            networks.names.prefix()
        );
        for damage in ["flush ruleset", chain.as_str()] {
            pair.update(&networks).await;
            tool("nft", damage);
            pair.update(&networks).await;
            assert!(!pair.sends(packet(UDP, ("10.1.0.9", 1), (PEER, 2))), "{damage}");
        }
        serde_json::from_str::<serde_json::Value>(&tool("nft", "--json list ruleset")).unwrap();
    });
}
