//! Whether failover works, and would still work after one more failure. Computed for each request; nothing is stored.
//!
//! | file | what |
//! | --- | --- |
//! | `machines` | which daemons share a machine |
//! | `quorums` | the losses that would prevent a failover or pause guests |
//! | `choice` | differences between the chosen witness mode and the witnesses in use |
//! | `gaps` | hosts whose leases no witnesses would extend |
//! | `unreachable` | silent hosts, and those that wait for a confirmation |
//! | `links` | lost links |
//!
//! A controller that does not lead has no probes and no reports, so it assumes that every machine works.

mod choice;
mod gaps;
mod links;
mod machines;
mod quorums;
mod unreachable;

use std::collections::BTreeSet;

use drover_proto::v1::{
    Availability, AvailabilityWarning, Host, HostCheck, HostState, Member, WitnessHealth, WitnessRef,
};
use drover_state::State;

pub(crate) use self::choice::NO_WITNESSES;
pub(crate) use self::gaps::Gap;
use self::gaps::LEASE_TOO_SHORT;
use self::machines::Machines;
use self::quorums::{FAILOVER_AT_RISK, FAILOVER_IMPOSSIBLE, Quorums};
use super::memory::LeaderMemory;
use super::witnesses::{WitnessStatus, is_reached};
use crate::consensus::Peer;
pub(crate) use crate::host_facts::name_of;

/// Maximum number of names listed in one message.
const NAMES_MAX: usize = 8;

/// The witnesses and the warnings. `memory` is `None` on a controller that does not lead.
pub(crate) fn availability(state: &State, members: &[Member], memory: Option<&LeaderMemory>) -> Availability {
    let empty = LeaderMemory::default();
    let memory = memory.unwrap_or(&empty);
    let summary = memory.witnesses.summary(state);
    let up = state.hosts().filter(|host| host.state() == HostState::Up);
    let gaps: Vec<(&str, Gap)> = up
        .filter_map(|host| Some((name_of(host), Gap::of(host, memory)?)))
        .collect();
    let witnesses: Vec<WitnessHealth> = summary.witnesses.into_iter().map(health).collect();
    let witness_obstacle = summary.obstacle.unwrap_or_default();

    let machines = Machines::new(state, members);
    let quorums = Quorums::new(state, &machines, members, &witnesses);
    let undecided_hosts = unreachable::undecided(state, memory);
    let (mut warnings, mut blocks_failover) = (Vec::new(), Vec::new());
    // A single host has nowhere to fail over to.
    if state.hosts().nth(1).is_some() {
        blocks_failover = quorums.blocks_failover();
        warnings.extend(quorums.warning());
        warnings.extend(choice::no_witnesses(state, &machines, &witness_obstacle));
    }
    warnings.extend(unreachable::warnings(state, &undecided_hosts));
    warnings.extend(choice::warning_of_mode(state, members));
    warnings.extend(gaps::warnings(state, &gaps, &witnesses));
    warnings.extend(links::warning_of_cluster(state));
    Availability {
        pauses_guests: quorums.pauses_guests(),
        blocks_failover,
        witnesses,
        hosts_up: count(summary.hosts_up),
        hosts_with_witnesses: count(summary.hosts_up - gaps.len()),
        witness_obstacle,
        warnings,
        witness_choice: Some(state.witness_choice()),
        undecided_hosts,
    }
}

/// The checks `witnesses`, `links` and `failover` of a host. They only warn, because its VMs still run.
pub(crate) fn checks(
    state: &State,
    members: &[Member],
    memory: &LeaderMemory,
    host: &Host,
) -> Vec<HostCheck> {
    let cluster = availability(state, members, Some(memory));
    let witnesses = gaps::check(state, &cluster, Gap::of(host, memory));
    let of_cluster = cluster
        .warnings
        .into_iter()
        .filter(|found| {
            [FAILOVER_IMPOSSIBLE, FAILOVER_AT_RISK, LEASE_TOO_SHORT].contains(&found.code.as_str())
        })
        .map(|found| HostCheck::warning("failover", found.message, found.remedy));
    std::iter::once(witnesses)
        .chain(links::check(host))
        .chain(of_cluster)
        .collect()
}

/// Whether the loss of one machine of these `voters` would pause the guests that have a lease.
///
/// Every controller and witness counts as working. Otherwise the reboot of one controller would make VMs give up their leases,
/// and a host that is lost meanwhile would have no failover.
pub(crate) fn has_vital_machine(state: &State, voters: &[Peer]) -> bool {
    let member = |peer: &Peer| Member {
        name: peer.name.clone(),
        addr: peer.addr.clone(),
        role: "follower".to_owned(),
        ..Member::default()
    };
    let witness = |witness: &WitnessRef| WitnessHealth {
        name: witness.name.clone(),
        is_controller: witness.is_controller,
        addrs: witness.addrs.clone(),
        ..WitnessHealth::default()
    };
    let members: Vec<Member> = voters.iter().map(member).collect();
    let witnesses: Vec<WitnessHealth> = state.witnesses().iter().map(witness).collect();
    Quorums::new(state, &Machines::new(state, &members), &members, &witnesses).has_vital_machine()
}

/// The name of the machine on which the daemon `name` listens at `addr`. It is the name of that machine's host, if it has one.
pub(crate) fn machine_of(state: &State, members: &[Member], name: &str, addr: Option<&String>) -> String {
    Machines::new(state, members).of(name, addr).to_owned()
}

/// The hosts on whose machines a controller runs, and the controllers whose machines have no host. Both are sorted.
pub(crate) fn controller_machines(state: &State, members: &[Member]) -> (Vec<String>, Vec<String>) {
    let machines = Machines::new(state, members);
    let (mut hosts, mut others) = (BTreeSet::new(), BTreeSet::new());
    for member in members {
        match machines.of(&member.name, Some(&member.addr)) {
            host if state.host(host).is_some() => hosts.insert(host.to_owned()),
            _ => others.insert(member.name.clone()),
        };
    }
    (Vec::from_iter(hosts), Vec::from_iter(others))
}

fn health(status: WitnessStatus) -> WitnessHealth {
    WitnessHealth {
        answers: status
            .unreached_addrs
            .as_ref()
            .map(|addrs| is_reached(&status.witness, addrs)),
        hosts_unreached: count(status.hosts_unreached),
        name: status.witness.name,
        is_controller: status.witness.is_controller,
        addrs: status.witness.addrs,
    }
}

fn warning(code: &str, message: String, remedy: impl Into<String>) -> AvailabilityWarning {
    AvailabilityWarning {
        code: code.to_owned(),
        message,
        remedy: remedy.into(),
    }
}

fn listed<'a>(names: impl IntoIterator<Item = &'a str>) -> String {
    let names: Vec<&str> = names.into_iter().collect();
    if names.len() <= NAMES_MAX {
        return names.join(", ");
    }
    format!(
        "{} and {} more",
        names[..NAMES_MAX].join(", "),
        names.len() - NAMES_MAX
    )
}

fn count(number: usize) -> u32 {
    u32::try_from(number).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests;
