//! Keeps guests from using the addresses that other NICs of their network have declared. Pure.
//!
//! Policies recognise a peer by its address, and the checks in `rules` restrict only NICs that have an address of that family.

use std::collections::BTreeMap;
use std::net::IpAddr;

use drover_proto::firewall::{Cidr, DECLARED};

use super::render::{Port, by_family, dispatch, hook, name_of};
use crate::network::nic::Nic;
use crate::network::policy::Groups;
use crate::network::rules::{TARGET, other_target, set};

/// A field of a frame by which a guest claims an address.
#[derive(Clone, Copy)]
enum Claim {
    /// The protocol, and the field's name.
    Source(&'static str, &'static str),
    Advertisement,
}

impl Claim {
    fn of_family(ip: &str) -> [Self; 2] {
        match ip {
            "ip" => [Self::Source("ip", "saddr"), Self::Source("arp", "saddr ip")],
            _ => [Self::Source("ip6", "saddr"), Self::Advertisement],
        }
    }

    /// An nftables match for frames that claim one of `addresses`, which must be single addresses.
    fn among(self, addresses: &[Cidr]) -> String {
        let bits = |block: &Cidr| match block.address() {
            IpAddr::V4(_) => None,
            IpAddr::V6(address) => Some(format!("{:#x}", address.to_bits())),
        };
        match self {
            Self::Source(protocol, field) => {
                format!("meta protocol {protocol} {protocol} {field} {}", set(addresses))
            }
            Self::Advertisement => format!(
                "meta protocol ip6 icmpv6 type nd-neighbor-advert {TARGET} {}",
                set(addresses.iter().filter_map(bits))
            ),
        }
    }

    /// An nftables match that covers all frames claiming an address outside `blocks`, and none claiming one inside.
    fn outside(self, blocks: &[Cidr]) -> String {
        match self {
            _ if blocks.is_empty() => String::new(),
            Self::Source(protocol, field) => {
                format!("meta protocol {protocol} {protocol} {field} != {} ", set(blocks))
            }
            Self::Advertisement => other_target(blocks),
        }
    }
}

/// A chain that drops one kind of claim for all declared addresses of a network.
struct Check {
    is_ipv4: bool,
    claim: Claim,
    chain: String,
}

/// The chains for the bridge table; empty if no NIC needs any.
pub(super) fn chains(ports: &[Port], groups: &Groups) -> String {
    let (mut chains, mut taps) = (BTreeMap::new(), Vec::new());
    let mut checks: BTreeMap<&str, Vec<Check>> = BTreeMap::new();
    for Port { nic, .. } in ports.iter().filter(|port| !port.nic.allow_spoofing) {
        let of_network = || add_checks(&mut chains, groups.members(&nic.network, DECLARED));
        let rules = rules_of(nic, checks.entry(&nic.network).or_insert_with(of_network));
        if !rules.is_empty() {
            chains.insert(format!("{}_declared", nic.tap), rules + "accept");
            taps.push(&nic.tap);
        }
    }
    if taps.is_empty() {
        return String::new();
    }
    // At this priority the chain runs before MAC learning and connection tracking.
    let base = hook("prerouting", -290) + &dispatch("iifname", &taps, "declared");
    chains.insert("declared".to_owned(), base);
    let declaration = |(name, body)| format!("chain {name} {{\n{body}\n}}\n");
    chains.into_iter().map(declaration).collect()
}

fn add_checks(chains: &mut BTreeMap<String, String>, mut declared: Vec<Cidr>) -> Vec<Check> {
    // Let every guest use the unspecified address, because DHCP and duplicate address detection need it.
    declared.retain(|block| !block.address().is_unspecified());
    let mut checks = Vec::new();
    for (ip, _, addresses) in by_family(declared) {
        for claim in Claim::of_family(ip) {
            let body = format!("{} drop", claim.among(&addresses));
            let (is_ipv4, chain) = (ip == "ip", name_of("declared", &body));
            chains.insert(chain.clone(), body);
            checks.push(Check {
                is_ipv4,
                claim,
                chain,
            });
        }
    }
    checks
}

fn rules_of(nic: &Nic, checks: &[Check]) -> String {
    let assigned = nic.ip.map(|ip| Cidr::from(IpAddr::V4(ip)));
    let rule = |check: &Check| {
        let own = nic.addresses.iter().copied().chain(assigned);
        let own = Cidr::disjoint(own.filter(|block| block.is_ipv4() == check.is_ipv4));
        format!("{}jump {}\n", check.claim.outside(&own), check.chain)
    };
    checks.iter().map(rule).collect()
}
