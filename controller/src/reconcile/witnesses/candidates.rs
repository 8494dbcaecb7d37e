//! Lists the machines that can be witnesses in each mode. No IO and no clock.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::Instant;

use drover_proto::v1::{ControllerSecondIp, DrainPhase, Host, WitnessRef};
use drover_state::terms::SET_SIZE_MAX;
use drover_state::{State, drain_phase};

use super::choice::{DOMAIN_KEYS, Machine, Rank, identity};
use crate::consensus::Peer;
use crate::leader::witnesses::Observations;
use crate::machine_ip::machine_ip;

/// The inputs to witness selection.
pub(super) struct Situation<'a> {
    pub(super) state: &'a State,
    pub(super) controllers: &'a [Peer],
    /// The voting controllers, each with the addresses of its witness process. `None`: it has not reported to this leader.
    pub(super) voters: &'a [(Peer, Option<Vec<String>>)],
    pub(super) second_ips: &'a [ControllerSecondIp],
    pub(super) observed: &'a Observations,
    pub(super) is_responsive: &'a dyn Fn(&str) -> bool,
    pub(super) now: Instant,
}

/// The default witnesses, sorted: one for each voting controller, so that both majorities fail together. Of an even number
/// one is left out, because any majority of the controllers includes a majority of the rest.
pub(super) fn beside_controllers<'a>(situation: &Situation<'a>) -> Vec<Machine<'a>> {
    let current = |name: &str| {
        situation
            .state
            .witnesses()
            .iter()
            .find(|witness| identity(witness) == (true, name))
    };
    // A controller's replacement has the same name, and comes later.
    let mut by_name = BTreeMap::new();
    for (controller, reported) in situation.voters {
        let mut witness = controller_witness(situation, controller);
        let known = reported
            .as_ref()
            .or(current(&controller.name).map(|witness| &witness.addrs));
        // A controller without a witness process testifies itself. It keeps failovers possible, but protects no guest.
        let process = known.filter(|addrs| addrs.first().is_some_and(|addr| *addr != controller.addr));
        if let Some(addrs) = process {
            witness.addrs.clone_from(addrs);
        }
        witness.addrs.retain(|addr| addr.parse::<SocketAddr>().is_ok());
        by_name.insert(
            &controller.name,
            Machine {
                witness,
                rank: Rank::Controller,
                domains: [None; 3],
                is_usable: process.is_some(),
            },
        );
    }
    let mut machines: Vec<Machine<'a>> = by_name.into_values().collect();
    machines.sort_by_key(|machine| (!machine.is_usable, current(&machine.witness.name).is_none()));
    let odd_count = machines.len().saturating_sub(1) | 1;
    machines.truncate(odd_count.min(SET_SIZE_MAX));
    machines.sort_by(|a, b| a.witness.name.cmp(&b.witness.name));
    machines
}

/// The hosts that the administrator has named. One that was removed, or has lost its keeper, has no address.
pub(super) fn named_hosts(state: &State) -> Vec<Machine<'_>> {
    let machine = |name: String| {
        state
            .host(&name)
            .and_then(host_machine)
            .unwrap_or_else(|| Machine {
                witness: WitnessRef {
                    name,
                    ..WitnessRef::default()
                },
                rank: Rank::Host,
                domains: [None; 3],
                is_usable: false,
            })
    };
    state.witness_choice().hosts.into_iter().map(machine).collect()
}

/// The hosts with keepers, and the controllers on machines of their own.
pub(super) fn all_machines<'a>(situation: &Situation<'a>) -> Vec<Machine<'a>> {
    let hosts = situation.state.hosts().filter_map(host_machine);
    hosts.chain(controller_machines(situation)).collect()
}

fn host_machine(host: &Host) -> Option<Machine<'_>> {
    let spec = host.spec.as_ref().filter(|spec| !spec.witness_addrs.is_empty())?;
    let is_drained = matches!(drain_phase(host), DrainPhase::Moving | DrainPhase::Empty);
    let is_in_maintenance = is_drained || host.cordon.is_some() || host.quarantined_ms != 0;
    Some(Machine {
        witness: WitnessRef {
            name: spec.name.clone(),
            is_controller: false,
            addrs: spec.witness_addrs.clone(),
        },
        rank: if is_in_maintenance {
            Rank::HostInMaintenance
        } else {
            Rank::Host
        },
        domains: DOMAIN_KEYS.map(|key| {
            host.labels
                .iter()
                .find_map(|label| label.strip_prefix(key)?.strip_prefix('='))
        }),
        is_usable: host.is_reachable(),
    })
}

/// The witness entry for a controller. Keeps the recorded second address until this leader receives a link report.
fn controller_witness(situation: &Situation<'_>, controller: &Peer) -> WitnessRef {
    let mut witness = WitnessRef {
        name: controller.name.clone(),
        is_controller: true,
        addrs: vec![controller.addr.clone()],
    };
    let Some(told) = situation
        .second_ips
        .iter()
        .find(|told| told.addr == controller.addr)
    else {
        let mut chosen = situation.state.witnesses().iter();
        let same = chosen.find(|chosen| {
            identity(chosen) == identity(&witness) && chosen.addrs.starts_with(&witness.addrs)
        });
        return same.cloned().unwrap_or(witness);
    };
    if let (Ok(ip), Ok(first)) = (told.second_ip.parse::<IpAddr>(), told.addr.parse::<SocketAddr>()) {
        witness.addrs.push(SocketAddr::new(ip, first.port()).to_string());
    }
    witness
}

/// The controllers that share no IP address with a host or with each other. Keepers resolve no host names.
fn controller_machines<'a>(situation: &Situation<'_>) -> Vec<Machine<'a>> {
    let ip = |addr: &String| machine_ip(addr);
    let mut taken = BTreeSet::<IpAddr>::new();
    for spec in situation.state.hosts().filter_map(|host| host.spec.as_ref()) {
        taken.extend(spec.witness_addrs.iter().chain([&spec.agent_addr]).filter_map(ip));
        taken.extend([&spec.migration_ip, &spec.second_ip].into_iter().filter_map(ip));
    }
    let mut machines: Vec<Machine<'a>> = Vec::new();
    for controller in situation.controllers {
        let witness = controller_witness(situation, controller);
        // Skip duplicate names, because a member and its replacement have the same name.
        let is_new = machines
            .iter()
            .all(|machine| machine.witness.name != witness.name);
        if is_new
            && witness
                .addrs
                .iter()
                .all(|addr| ip(addr).is_some_and(|ip| taken.insert(ip)))
        {
            machines.push(Machine {
                witness,
                rank: Rank::Controller,
                domains: [None; 3],
                is_usable: true,
            });
        }
    }
    machines
}
