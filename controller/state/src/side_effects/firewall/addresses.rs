//! Decides from indexes whether the addresses of a changed VM can let a team pose as a peer, and finds the rules that
//! name the address of a deleted VM.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};

use drover_proto::firewall::Cidr;
use drover_proto::text;
use drover_proto::text::Text;
use drover_proto::v1::{SideEffectKind, Vm};

use crate::fields::listed;
use crate::firewall::groups::plugged_nics;
use crate::firewall::impostors::Teams;
use crate::levels::NAMED_ADDRESSES;
use crate::networks::addresses::is_singled_out;
use crate::side_effects::{Change, Found, vm_subject};
use crate::state::firewall_policies::peers_in;
use crate::state::index::VmBy;
use crate::state::{State, spec_of};

/// Whether the VM declares other addresses, gains or loses one that a NIC declares, or is its team's first VM in a peer's
/// CIDR. Any other address is only one more of its kind in the network. With other labels, all addresses count as new.
pub(super) fn may_admit_impostor(change: Change<'_>, teams: &Teams<'_>, old: Option<&Vm>, new: &Vm) -> bool {
    let Change { before, after, .. } = change;
    let is_relabelled = old.is_some_and(|old| spec_of(old).labels != spec_of(new).labels);
    let (had, has) = (assigned(old), assigned(Some(new)));
    let kept = if is_relabelled {
        BTreeSet::new()
    } else {
        &had & &has
    };
    let is_first_in_block = |&(network, address): &(&str, Cidr)| {
        let subnet = (after.network(network)).and_then(|known| known.subnet.parse::<Cidr>().ok());
        // A team is in a block with the whole subnet from its first VM in the network on.
        let mut blocks = (after.firewall_policies.peer_blocks().iter())
            .filter(|block| block.covers(address) && !subnet.is_some_and(|subnet| block.covers(subnet)));
        blocks.any(|block| {
            (spec_of(new).labels.iter())
                .any(|label| teams.contains_key(label.as_str()) && !has_vm_in(before, label, network, *block))
        })
    };
    let declarations = declared(Some(new));
    declared(old) != declarations
        || is_relabelled && !declarations.is_empty()
        || (had.difference(&kept).chain(has.difference(&kept)))
            .any(|&(network, address)| is_declared(after, network, address))
        || has.difference(&kept).any(is_first_in_block)
}

/// Reports the policies that still name an address of a VM that a user has deleted.
pub(super) fn find_left_in_rules(change: Change<'_>, found: &mut Found) {
    let state = change.after;
    if change.command.is_none() || state.feature_level < NAMED_ADDRESSES {
        return;
    }
    let deleted = change
        .vm_versions()
        .filter_map(|(old, new)| old.filter(|old| !old.deleting && new.is_none_or(|new| new.deleting)));
    let (mut subjects, mut policies) = (Vec::new(), BTreeSet::new());
    for vm in deleted {
        let names_vm = |block: Cidr| plugged_nics(vm).any(|nic| is_singled_out(state, nic, block));
        for policy in state.firewall_policies.values() {
            let mut peers = peers_in([&policy.inbound, &policy.outbound]);
            if peers.any(|peer| peer.parse::<Cidr>().is_ok_and(names_vm)) {
                subjects.push(vm_subject(vm));
                policies.insert(policy.name.clone());
            }
        }
    }
    let message = text![
        "the firewall policy ",
        Text::by_administrator(&listed(&Vec::from_iter(policies))),
        " still names an address of the deleted VM; a NIC that asks for that address gets its rights"
    ];
    found.add(SideEffectKind::AddressWithdrawn, subjects, message);
}

/// The VM's assigned addresses, each with its network.
fn assigned(vm: Option<&Vm>) -> BTreeSet<(&str, Cidr)> {
    let nics = vm.into_iter().flat_map(plugged_nics);
    nics.filter_map(|nic| Some((nic.network.as_str(), nic.ip.parse::<Cidr>().ok()?)))
        .collect()
}

/// The VM's declarations, each with its network.
fn declared(vm: Option<&Vm>) -> Vec<(&str, &[String])> {
    let nics = vm.into_iter().flat_map(plugged_nics);
    nics.filter(|nic| !nic.addresses.is_empty())
        .map(|nic| (nic.network.as_str(), nic.addresses.as_slice()))
        .collect()
}

fn is_declared(state: &State, network: &str, address: Cidr) -> bool {
    let nics = state.vms.find(VmBy::Declares, network).flat_map(plugged_nics);
    nics.filter(|nic| nic.network == network)
        .flat_map(|nic| &nic.addresses)
        .any(|text| text.parse::<Cidr>().is_ok_and(|block| block.covers(address)))
}

/// Whether a VM with the label has an assigned address in the block.
fn has_vm_in(state: &State, label: &str, network: &str, block: Cidr) -> bool {
    let IpAddr::V4(first) = block.address() else {
        return false;
    };
    let is_within =
        |bits: u64| u32::try_from(bits).is_ok_and(|bits| block.contains(Ipv4Addr::from_bits(bits).into()));
    let index = state.vms.tagged(VmBy::Address, network);
    let entries = index.starting_at((u64::from(first.to_bits()), String::new()));
    entries
        .take_while(|(key, _)| is_within(key.0))
        .filter_map(|(key, _)| state.vm(&key.1))
        .any(|vm| spec_of(vm).labels.iter().any(|own| own == label))
}
