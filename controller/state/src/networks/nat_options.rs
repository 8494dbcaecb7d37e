//! Checks of a NAT network's isolation, floating address and name resolution.

use std::net::Ipv4Addr;

use drover_proto::firewall::Cidr;
use drover_proto::v1::{Network, NetworkKind};
use drover_proto::{ApiError, Code};

use crate::fields::{invalid, normalize_list, quoted};
use crate::limits::REACHABLE_MAX;
use crate::networks::addresses::{Subnet, is_used_by_nic, machine_at};
use crate::networks::forwards::check_port;
use crate::state::State;

/// Validates and normalizes the options of a new or changed network. `of` is the prefix of the field names in errors.
///
/// # Errors
/// `invalid_argument` or `address_in_use`, naming the field.
pub(crate) fn check(state: &State, network: &mut Network, of: &str) -> Result<(), ApiError> {
    if let Some(option) = network.nat_option().filter(|_| !network.nat) {
        let message = format!(
            "{of}{option} needs NAT, which network {} does not have; omit it",
            network.name
        );
        return Err(invalid(&format!("{of}{option}"), message));
    }
    let field = format!("{of}reachable");
    normalize_list(&field, &mut network.reachable, REACHABLE_MAX, |text| {
        let block: Cidr = text.parse()?;
        if block.is_ipv6() {
            return Err(invalid(
                &field,
                format!("{field} has {block}, but NAT carries only IPv4; omit it"),
            ));
        }
        Ok(block)
    })?;
    if network.resolves_names && network.dns.contains(&network.gateway) {
        let message = format!(
            "{of}dns has the gateway {}, which resolves names and would ask itself; list the servers that it should ask",
            network.gateway
        );
        return Err(invalid(&format!("{of}dns"), message));
    }
    let before = state.network(&network.name);
    if before.is_some_and(|before| before.floating_address == network.floating_address) {
        return Ok(());
    }
    check_floating_address(state, network, &format!("{of}floating_address"))
}

fn check_floating_address(state: &State, network: &Network, field: &str) -> Result<(), ApiError> {
    let text = &network.floating_address;
    if text.is_empty() {
        return network
            .forwards
            .iter()
            .try_for_each(|forward| check_port(state, network, forward, field));
    }
    let is_unicast = |ip: &Ipv4Addr| (1..224).contains(&ip.octets()[0]) && !ip.is_loopback();
    let Some(ip) = text.parse::<Ipv4Addr>().ok().filter(is_unicast) else {
        let message = format!(
            "{field} is {}, expected an unused IPv4 address in the hosts' LAN, such as 192.168.1.50",
            quoted(text)
        );
        return Err(invalid(field, message));
    };
    let uses = |other: &&Network| match other.nat {
        true => Subnet::parse(&other.subnet).is_some_and(|subnet| subnet.contains(ip)),
        false => {
            other.kind() != NetworkKind::Vxlan && (other.gateway == *text || is_used_by_nic(state, other, ip))
        }
    };
    let user = state
        .networks()
        .chain([network])
        .find(uses)
        .map(|other| format!("network {}", other.name));
    let Some(user) = machine_at(state, ip).or(user) else {
        return Ok(());
    };
    let message = format!("{field} is {ip}, which {user} uses; choose an unused address in the hosts' LAN");
    Err(ApiError::new(Code::AddressInUse, message).field(field))
}
